//! The Helm chart, and the manifest that is rendered from it. `KELSON_BLESS=1` writes the generated files.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use kelson_tests::binaries::{kelson_binary, root};
use kelson_tests::tools::{Said, run};

const BLESS: &str = "KELSON_BLESS=1 cargo test -p kelson-tests chart::";

/// The directory with helm, kubectl and jq.
fn tools() -> PathBuf {
    let bin = root().join("target/peers/helm/bin");
    assert!(bin.join("helm").exists(), "helm is missing: run `cargo xtask peers`");
    bin
}

fn dist(path: &str) -> PathBuf {
    root().join("crates/cli/dist").join(path)
}

fn helm(command: &[&str], flag: &str) -> Said {
    let chart = dist("helm/kelson").display().to_string();
    run(&tools().join("helm"), command.iter().chain(&[chart.as_str(), flag]))
}

fn render(flag: &str) -> Said {
    helm(&["template", "etcd"], flag)
}

/// Runs a script of tests/chart in namespaces of its own.
fn run_script(name: &str) {
    let dir = tempfile::tempdir().expect("a directory");
    let apiserver = root().join("target/kube/kubernetes-server-1.34.3/bin/kube-apiserver");
    let status = Command::new("unshare")
        .args(["--net", "--mount", "--pid", "--kill-child", "--mount-proc", "bash"])
        .arg(root().join("tests/chart").join(name))
        .env_clear()
        .env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", tools().display()))
        .env("KELSON", kelson_binary())
        .env("KUBE_APISERVER_BIN", apiserver)
        .current_dir(&dir)
        .stdin(Stdio::null())
        .status();
    assert!(status.expect("unshare runs").success());
}

mod slow {
    use kelson_tests::tools::copy_dir;
    use serde_json::Value;

    use super::*;

    fn all_values() -> String {
        format!("--values={}", root().join("tests/chart/all-values.yaml").display())
    }

    fn check_generated(path: &str, text: &str) {
        if std::env::var_os("KELSON_BLESS").is_some() {
            fs::write(dist(path), text).expect("written");
        }
        assert!(fs::read_to_string(dist(path)).expect(path) == text, "{path}: run `{BLESS}`");
    }

    #[test]
    fn the_chart_passes_lint() {
        for flag in ["--set=image=kelson,tls.certManager.enabled=true", &all_values()] {
            helm(&["lint", "--strict"], flag).ok();
        }
    }

    #[test]
    fn the_manifest_and_the_alert_rules_equal_their_sources() {
        let rules = fs::read_to_string(dist("prometheus/rules.yaml")).expect("the rules");
        let header = "# A copy of ../../prometheus/rules.yaml, because Helm reads only the files of a chart.";
        check_generated("helm/kelson/rules.yaml", &format!("{header}\n{rules}"));
        // The users of earlier manifests give etcdctl flags, which it refuses beside the variables.
        let values = "--set=image=registry.example/kelson/etcd:v3.7.5,clientEnvironment=false";
        // The manifest is for any namespace, so the kubelet fills that in.
        let variable = "--set=extraEnv[0].name=NAMESPACE,extraEnv[0].valueFrom.fieldRef.fieldPath=metadata.namespace";
        let objects =
            helm(&["template", "etcd", "--namespace=$(NAMESPACE)", variable], values).ok();
        let manifest = format!(
            "# Three members of Kelson for programs in the same Kubernetes cluster, at https://etcd:2379.\n\
             # Set the image, make the two Secrets as ../helm/kelson/README.md says, then: kubectl apply -f statefulset.yaml\n\
             # Running members without TLS need `etcdctl member update` first.\n\
             # Rendered from that chart by `{BLESS}`\n{objects}"
        );
        check_generated("kubernetes/statefulset.yaml", &manifest);
    }

    /// Pairs the path of each value in the schema with another setting than that of all-values.yaml.
    fn changes(path: &str, schema: &Value, found: &mut Vec<(String, &'static str)>) {
        let name = path.rsplit('.').next().unwrap_or_default();
        if let Some(properties) = schema["properties"].as_object() {
            for (name, schema) in properties {
                changes(format!("{path}.{name}").trim_start_matches('.'), schema, found);
            }
            return;
        }
        let setting = match (name, schema["type"].as_str()) {
            _ if ["global", "enabled"].contains(&path) => return,
            ("stopped" | "ignoreBackups", _) => "true",
            ("imagePullPolicy", _) => r#""Never""#,
            ("zones" | "nodes", _) => r#""ScheduleAnyway""#,
            ("size", _) => r#""1Ti""#,
            ("url", _) => r#""s3://other""#,
            ("endpoint", _) => r#""https://other""#,
            ("interval", _) => r#""2m""#,
            ("extraArgs" | "restore", _) => r#"["--other"]"#,
            ("clients" | "metrics", _) => r#"[{"podSelector": {}}]"#,
            ("extraEnv" | "tolerations", _) => r#"[{"name": "other"}]"#,
            ("startup" | "liveness" | "readiness", _) => r#"{"periodSeconds": 2}"#,
            ("labels" | "nodeSelector" | "podLabels" | "podAnnotations", _)
            | (_, Some("object")) => r#"{"other": "1"}"#,
            (_, Some("boolean")) => "false",
            (_, Some("integer")) => "1",
            (_, Some("array")) => r#"["other"]"#,
            _ => r#""other""#,
        };
        found.push((path.to_owned(), setting));
    }

    #[test]
    fn each_value_changes_the_objects_or_is_refused_by_name() {
        let schema = fs::read(dist("helm/kelson/values.schema.json")).expect("the schema");
        let mut all = Vec::new();
        changes("", &serde_json::from_slice(&schema).expect("JSON"), &mut all);
        assert!(all.len() > 40, "{all:?}");
        let usual = render(&all_values()).ok();
        for (path, setting) in all {
            let said =
                helm(&["template", "etcd", &all_values()], &format!("--set-json={path}={setting}"));
            let has_effect =
                if said.code == Some(0) { said.out != usual } else { said.err.contains(&path) };
            assert!(has_effect, "{path}={setting}: {}", said.err);
        }
    }

    #[test]
    fn the_alerts_select_the_job_of_the_release() {
        let objects = render(&all_values()).ok();
        assert!(objects.contains("replacement: etcd/default/etcd }"), "{objects}");
        assert!(objects.contains(r#"up{job="etcd/default/etcd"} == 0"#), "{objects}");
        assert!(!objects.contains("job=~"), "{objects}");
    }

    #[test]
    fn members_compact_unless_the_values_say_how() {
        let compacts = |values: &str| {
            render(&format!("--set=image=kelson{values}")).ok().contains("retention=1h")
        };
        assert!(compacts(""));
        assert!(!compacts(",extraArgs={--auto-compaction-retention=0}"));
        assert!(!compacts(",extraEnv[0].name=ETCD_AUTO_COMPACTION_MODE"));
    }

    #[test]
    fn a_subchart_needs_a_name_of_its_own_and_uses_only_that() {
        let dir = tempfile::tempdir().expect("a directory");
        let parent = dir.path().display().to_string();
        fs::write(dir.path().join("Chart.yaml"), "{apiVersion: v2, name: parent, version: 1.0.0}")
            .and_then(|()| fs::create_dir(dir.path().join("charts")))
            .expect("written");
        copy_dir(&dist("helm/kelson"), &dir.path().join("charts/kelson"));
        let render = |name: &str| {
            let values = format!(
                "--set=kelson.image=kelson,kelson.enabled=true,kelson.tls.certManager.enabled=true,\
                 kelson.monitoring.enabled=true,kelson.networkPolicy.enabled=true,\
                 kelson.rootPasswordSecret=root,kelson.fullnameOverride={name}"
            );
            run(&tools().join("helm"), ["template", "shop", &parent, &values])
        };
        assert!(render("").failure(1).contains("a subchart needs fullnameOverride"));
        let objects = render("store").ok();
        assert!(objects.contains("name: store-members") && !objects.contains("shop"), "{objects}");
    }

    #[test]
    fn bad_values_are_refused_with_their_name() {
        for (values, error) in [
            ("image=", "image is not set"),
            ("replica=5", "'replica' not allowed"),
            ("replicas=9", "/replicas"),
            ("backup.s3.url=backups", "/backup/s3/url"),
            ("backup.keep=3", "backup.keep needs backup.existingClaim or backup.s3.url"),
            ("backup.s3.region=north", "backup.s3.region needs backup.s3.url"),
            ("backup.existingClaim=a,backup.s3.url=s3://b", "choose one repository"),
            ("backup.existingClaim=a,restore={--latest}", "restore needs stopped=true"),
            ("monitoring.interval=5s", "monitoring.interval needs monitoring.enabled=true"),
            ("tls.certManager.issuerRef.name=a", "issuerRef needs tls.certManager.enabled=true"),
            ("tls.peerSecret=etcd-server", "give the peers a CA of their own"),
            ("extraArgs={--data-dir=/a}", "extraArgs has --data-dir"),
            ("extraArgs={--initial-cluster=a}", "extraArgs has --initial-cluster"),
            ("initialClusterState=existing", "'initialClusterState' not allowed"),
            ("podLabels.app=a", "podLabels has app"),
            ("networkPolicy.clients[0].podSelector=null", "needs networkPolicy.enabled=true"),
            ("survivor=etcd-0", "survivor needs stopped=true"),
            ("stopped=true,survivor=etcd-3", "name one of the pods"),
            ("stopped=true,survivor=etcd-0,backup.existingClaim=a,restore={--latest}", "both set"),
            ("extraEnv[0].name=ETCD_DATA_DIR", "extraEnv has ETCD_DATA_DIR"),
        ] {
            let said = render(&format!("--set=image=kelson,{values}")).failure(1);
            assert!(said.contains(error), "{values}: {said}");
        }
    }

    #[test]
    fn rendered_members_form_a_tls_cluster_and_survive_a_restart_of_each() {
        run_script("members.sh");
    }
}

mod nightly {
    use super::run_script;

    #[test]
    fn rendered_members_with_users_scale_lose_volumes_and_are_restored() {
        run_script("life.sh");
    }

    #[test]
    fn kube_apiserver_accepts_the_objects_also_over_the_earlier_manifest() {
        run_script("apiserver.sh");
    }
}
