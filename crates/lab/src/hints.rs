//! Command lines for the user to copy: the client and kube-apiserver for this lab, and the lab's
//! own commands for another shell.

use std::path::Path;

use super::certs::Certs;
use super::dir::LabDir;

/// Returns the lines, each group after a comment.
pub(crate) fn lines(lab_dir: &LabDir, certs: Option<&Certs>) -> String {
    let record = &lab_dir.record;
    let urls: Vec<String> = record
        .members
        .iter()
        .map(|entry| record.url(record.addresses(entry.number).client))
        .collect();
    let urls = urls.join(",");
    let mut client = format!("--endpoints={urls}");
    let mut apiserver = format!("kube-apiserver --etcd-servers={urls}");
    if let Some(certs) = certs {
        let files = [certs.ca(), certs.cert("client"), certs.key("client")];
        let files = files.map(|path| quote(&path));
        for (flag, file) in ["--cacert", "--cert", "--key"].iter().zip(&files) {
            client.push_str(&format!(" {flag}={file}"));
        }
        for (flag, file) in
            ["--etcd-cafile", "--etcd-certfile", "--etcd-keyfile"].iter().zip(&files)
        {
            apiserver.push_str(&format!(" {flag}={file}"));
        }
    }
    let kelson = quote(&lab_dir.binary);
    let lab = format!("{kelson} lab --dir {}", quote(&lab_dir.path));
    let metrics = record.members.iter().map(|entry| record.addresses(entry.number).metrics);
    let pages: String = metrics.map(|address| format!("# http://{address}/status\n")).collect();
    format!(
        "# the status page, on each member\n\
         {pages}\
         # write, read, look; etcdctl takes the first three, too\n\
         {kelson} put greeting hello {client}\n\
         {kelson} get greeting {client}\n\
         {kelson} endpoint status -w table {client}\n\
         {kelson} top {client}\n\
         {kelson} doctor {client}\n\
         {kelson} events {client}\n\
         # kube-apiserver, besides its other flags\n\
         {apiserver}\n\
         # this lab from another shell\n\
         {lab} status\n\
         {lab} kill leader\n"
    )
}

/// Quotes a path for a shell.
fn quote(path: &Path) -> String {
    kelson_report::text::quoted(&path.to_string_lossy()).into_owned()
}
