//! Generates crates/api/src/generated from proto/: the Rust code of all packages, and the
//! descriptors of etcd's packages for the JSON gateway. It uses protox, so no protoc binary is
//! needed. `--check` fails if the committed files are out of date.

use std::fs;

use crate::binaries::root;

const FILES: [&str; 9] = [
    "etcd/kv.proto",
    "etcd/auth.proto",
    "etcd/rpc.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
    "etcd/health.proto",
    "internal/command.proto",
    "internal/peer.proto",
    "otlp/trace.proto",
];

pub(crate) fn run(check: bool) -> Result<(), String> {
    let scratch = tempfile::tempdir().map_err(|e| format!("make a scratch directory: {e}"))?;
    generate(scratch.path())?;
    let target = root().join("crates/api/src/generated");
    for entry in fs::read_dir(scratch.path()).map_err(|e| format!("list generated files: {e}"))? {
        let path = entry.map_err(|e| format!("list generated files: {e}"))?.path();
        let name = path.file_name().expect("a listed file has a name").to_owned();
        let mut fresh = fs::read(&path).map_err(|e| format!("read {}: {e}", path.display()))?;
        if path.extension().is_some_and(|end| end == "rs") {
            fresh = share_unary_calls(&String::from_utf8_lossy(&fresh))?.into_bytes();
        }
        let committed = target.join(&name);
        let same = fs::read(&committed).is_ok_and(|old| old == fresh);
        if same {
            continue;
        }
        if check {
            return Err(format!("{} is stale: run `cargo xtask codegen`", committed.display()));
        }
        fs::write(&committed, fresh).map_err(|e| format!("write {}: {e}", committed.display()))?;
    }
    Ok(())
}

fn generate(out: &std::path::Path) -> Result<(), String> {
    let proto = root().join("proto");
    let descriptors =
        protox::compile(FILES, [&proto]).map_err(|e| format!("compile proto files: {e}"))?;
    fs::write(out.join("etcd_descriptors.bin"), etcd_descriptors(&proto)?)
        .map_err(|e| format!("write the descriptors: {e}"))?;
    tonic_prost_build::configure()
        .bytes(".")
        .out_dir(out)
        .server_mod_attribute(".", "#[cfg(feature = \"rpc\")]")
        .client_mod_attribute(".", "#[cfg(feature = \"rpc\")]")
        .build_transport(true)
        .compile_fds(descriptors)
        .map_err(|e| format!("generate code: {e}"))
}

/// Sends the unary calls of tonic's stubs through `kelson_api::unary`.
fn share_unary_calls(code: &str) -> Result<String, String> {
    const CODEC: &str = "let codec = tonic_prost::ProstCodec::default();";
    const CLIENT: &str = "self.inner.unary(req, path, codec)";
    const SERVER: &str =
        "let res = grpc.unary(method, req).await;\n                        Ok(res)";
    const BLOCK: &str = "let fut = async move {";
    let mut methods = code.split(CODEC);
    let mut shared = methods.next().unwrap_or_default().to_owned();
    for method in methods {
        if method.contains(CLIENT) {
            shared += &method
                .trim_start()
                .replace(CLIENT, "crate::unary::call(&mut self.inner, req, path)");
        } else if method.contains(SERVER)
            && let Some(at) = shared.rfind(BLOCK)
        {
            shared.replace_range(at..at + BLOCK.len(), "let fut = {");
            shared += "let codec = crate::unary::AnyCodec;";
            shared += &method
                .replace(SERVER, "crate::unary::Method::new(method).serve(grpc, req)")
                .replacen("mut grpc", "grpc", 1)
                .replacen("Box::pin(fut)", "fut", 1);
        } else {
            shared.extend([CODEC, method]);
        }
    }
    match shared.contains(".unary(") {
        true => Err("tonic's stubs have changed: adapt `share_unary_calls`".to_owned()),
        false => Ok(shared),
    }
}

/// Encodes etcd's packages as a FileDescriptorSet, without comments and source locations.
fn etcd_descriptors(proto: &std::path::Path) -> Result<Vec<u8>, String> {
    let explain = |e: protox::Error| format!("compile proto files: {e}");
    let mut compiler = protox::Compiler::new([proto]).map_err(explain)?;
    compiler.include_imports(true).include_source_info(false);
    compiler.open_files(FILES.iter().filter(|file| file.starts_with("etcd/"))).map_err(explain)?;
    Ok(compiler.encode_file_descriptor_set())
}
