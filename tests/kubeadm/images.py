"""Packs programs of this machine as container images, because the nodes can reach no registry."""

import hashlib
import io
import json
import os
import re
import subprocess
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path

MEDIA_TYPE = "application/vnd.oci.image."
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]


def libraries(program: Path) -> dict[str, bytes]:
    """The shared libraries of a program, by their paths in an image. The image's LD_LIBRARY_PATH is /lib."""
    listed = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    paths = map(Path, re.findall(r"(/\S+) \(0x", listed))
    return {str(path) if path.name.startswith("ld-") else f"/lib/{path.name}": path.read_bytes() for path in paths}


def with_libraries(programs: Mapping[str, Path]) -> dict[str, bytes]:
    # Position-independent Go programs need the loader, although ldd lists nothing for them.
    files = libraries(Path("/bin/sh"))
    for path, program in programs.items():
        files |= libraries(program) | {path: program.read_bytes()}
    return files


def tar(files: Mapping[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for path, content in files.items():
            entry = tarfile.TarInfo(path.lstrip("/"))
            entry.mode, entry.size = 0o755, len(content)
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def write(archive: Path, names: Sequence[str], files: Mapping[str, bytes], entrypoint: Sequence[str] = ()) -> None:
    """Writes an OCI archive with one image, which has all the given names."""
    blobs: dict[str, bytes] = {}

    def blob(kind: str, content: bytes) -> dict[str, object]:
        digest = hashlib.sha256(content).hexdigest()
        blobs[f"blobs/sha256/{digest}"] = content
        return {"mediaType": MEDIA_TYPE + kind, "digest": f"sha256:{digest}", "size": len(content)}

    def encoded(value: object) -> bytes:
        return json.dumps(value).encode()

    layer = blob("layer.v1.tar", tar(files))
    config = {
        "architecture": ARCHITECTURE,
        "os": "linux",
        "config": {"Env": ["PATH=/usr/local/bin:/bin", "LD_LIBRARY_PATH=/lib"], "Entrypoint": entrypoint},
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": MEDIA_TYPE + "manifest.v1+json",
        "config": blob("config.v1+json", encoded(config)),
        "layers": [layer],
    }
    image = blob("manifest.v1+json", encoded(manifest))
    index = {
        "schemaVersion": 2,
        "manifests": [image | {"annotations": {"io.containerd.image.name": name}} for name in names],
    }
    layout = {"oci-layout": encoded({"imageLayoutVersion": "1.0.0"}), "index.json": encoded(index)}
    archive.write_bytes(tar(layout | blobs))
