//! The environment of one drill: a directory with a lab of three members, the load on that lab, and
//! the commands that run there. Each command is printed before it runs. All child processes end
//! when the drill's process ends.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kelson_client::{Client, TlsOptions};
use rustix::mount::UnmountFlags;
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::sleep;

use super::load::{self, Load, TIMEOUT};
use crate::args::LabOptions;
use crate::certs::Certs;
use crate::dir::{LabDir, LabRecord, free_base_port, name};
use crate::process::{self, MemberProcess, STOPPED};

/// The lab's own default, so that its commands need no `--dir`.
const LAB: &str = "kelson-lab";
/// A drill starts one more member at most, besides those of its lab.
const MEMBERS: u16 = 4;
/// Longest time for one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest time for the lab to end.
const END_TIMEOUT: Duration = Duration::from_secs(20);
const TICK: Duration = Duration::from_millis(10);
/// Pause before something is tried again.
pub(super) const RETRY: Duration = Duration::from_millis(200);

pub(super) struct Stage {
    /// Absolute path of the directory in which the commands run.
    pub(super) dir: PathBuf,
    binary: PathBuf,
    lab_dir: LabOptions,
    /// The settings of the lab; `None` before it has been prepared.
    record: Option<LabRecord>,
    tls: TlsOptions,
    lab: Option<MemberProcess>,
    load: Option<Load>,
    /// The environment of all commands.
    variables: Vec<(&'static str, String)>,
    /// The commands so far.
    pub(super) steps: Vec<String>,
    /// A volume that is mounted in the directory.
    pub(super) volume: Option<PathBuf>,
    is_silent: bool,
    /// The user has given `--base-port`.
    has_chosen_ports: bool,
}

impl Stage {
    /// Makes the directory `dir`, which must be new.
    ///
    /// # Errors
    /// A message for the user.
    pub(super) fn new(
        dir: &Path,
        base_port: Option<u16>,
        is_silent: bool,
    ) -> Result<Stage, String> {
        let failed = |error| format!("cannot make the directory {}: {error}", dir.display());
        DirBuilder::new().mode(0o700).create(dir).map_err(failed)?;
        let dir = fs::canonicalize(dir).map_err(failed)?;
        let binary = std::env::current_exe()
            .map_err(|error| format!("cannot determine this program's path: {error}"))?;
        let lab_dir = LabOptions {
            dir: dir.join(LAB).display().to_string(),
            base_port,
            ..LabOptions::default()
        };
        Ok(Stage {
            dir,
            binary,
            lab_dir,
            record: None,
            tls: TlsOptions::default(),
            lab: None,
            load: None,
            variables: Vec::new(),
            steps: Vec::new(),
            volume: None,
            is_silent,
            has_chosen_ports: base_port.is_some(),
        })
    }

    /// Makes the lab's directory, with flags for all members.
    ///
    /// # Errors
    /// A message for the user.
    pub(super) fn prepare(&mut self, tls: bool, flags: &[&str]) -> Result<(), String> {
        self.lab_dir.base_port =
            Some(self.lab_dir.base_port.map_or_else(|| free_base_port(MEMBERS), Ok)?);
        self.lab_dir.tls = tls;
        self.lab_dir.server_flags = Some(flags.iter().map(|flag| (*flag).to_owned()).collect());
        let lab_dir = LabDir::open(&self.lab_dir)?;
        if tls {
            self.tls = Certs::ensure(lab_dir.tls_dir())?.client_files();
        }
        self.record = Some(lab_dir.record.clone());
        Ok(())
    }

    /// Starts the lab and its load.
    ///
    /// # Errors
    /// The cluster does not serve.
    pub(super) async fn begin(&mut self) -> Result<(), String> {
        let dir = self.dir.display().to_string();
        self.print_step(&format!("cd {dir}"));
        if !self.tls.cert.is_empty() {
            let TlsOptions { cacert, cert, key, .. } = self.tls.clone();
            for (name, path) in
                [("ETCDCTL_CACERT", cacert), ("ETCDCTL_CERT", cert), ("ETCDCTL_KEY", key)]
            {
                let path = path.trim_start_matches(&dir).trim_start_matches('/').to_owned();
                self.export(name, path);
            }
        }
        self.start_lab().await?;
        self.load = Some(Load::start(self.clients().await?));
        self.load()?.goes_on().await?;
        self.tell("Clients write all the time from now on.");
        Ok(())
    }

    /// Starts the lab that has been prepared.
    ///
    /// # Errors
    /// The cluster does not serve.
    pub(super) async fn start_lab(&mut self) -> Result<(), String> {
        self.export("ETCDCTL_ENDPOINTS", self.endpoints(&[1, 2, 3]));
        let record = self.record()?;
        let mut words = format!("lab --base-port {}", record.base_port);
        if record.tls {
            words += " --tls";
        }
        if !record.server_flags.is_empty() {
            words += &format!(" -- {}", record.server_flags.join(" "));
        }
        self.lab = Some(self.start(&[], &words, "lab.log")?);
        self.wait_silently(&[], "lab status").await?;
        self.kelson("lab wait").await.map(drop)
    }

    /// Gives all members new ports. The lab must not run.
    ///
    /// # Errors
    /// A message for the user.
    pub(super) fn move_members(&mut self) -> Result<(), String> {
        self.lab_dir.base_port = None;
        let mut lab_dir = LabDir::open(&self.lab_dir)?;
        let old = lab_dir.record.base_port;
        // The search begins with the old ports, which are free now.
        let held = std::net::TcpListener::bind(("127.0.0.1", old));
        let new = if self.has_chosen_ports { old + 100 } else { free_base_port(MEMBERS)? };
        drop(held);
        lab_dir.move_to(new)?;
        self.record = Some(lab_dir.record.clone());
        Ok(())
    }

    /// Lets the clients use the addresses that the members have now.
    ///
    /// # Errors
    /// The certificates cannot be used.
    pub(super) async fn move_clients(&self) -> Result<(), String> {
        let clients = self.clients().await?;
        self.load()?.switch_to(clients);
        Ok(())
    }

    /// A client for each member.
    pub(super) async fn clients(&self) -> Result<Vec<Client>, String> {
        let mut clients = Vec::new();
        for number in 1..=3 {
            clients.push(load::client(&self.client_url(number), &self.tls).await?);
        }
        Ok(clients)
    }

    pub(super) fn load(&self) -> Result<&Load, String> {
        self.load.as_ref().ok_or_else(|| "the load does not run".to_owned())
    }

    pub(super) fn take_load(&mut self) -> Option<Load> {
        self.load.take()
    }

    fn record(&self) -> Result<&LabRecord, String> {
        self.record.as_ref().ok_or_else(|| "the lab is not prepared".to_owned())
    }

    /// Client URL of a member.
    pub(super) fn client_url(&self, number: u16) -> String {
        self.record.as_ref().map(|r| r.url(r.addresses(number).client)).unwrap_or_default()
    }

    /// Peer URL of a member.
    pub(super) fn peer_url(&self, number: u16) -> String {
        self.record.as_ref().map(|r| r.url(r.addresses(number).advertised)).unwrap_or_default()
    }

    /// Client URLs of members.
    pub(super) fn endpoints(&self, numbers: &[u16]) -> String {
        numbers.iter().map(|number| self.client_url(*number)).collect::<Vec<_>>().join(",")
    }

    /// All members with their peer URLs, as in `--initial-cluster`.
    pub(super) fn initial_cluster(&self, separator: &str) -> String {
        let entry = |number| format!("{}={}", name(number), self.peer_url(number));
        (1..=3).map(entry).collect::<Vec<_>>().join(separator)
    }

    /// The leader and the two others.
    ///
    /// # Errors
    /// There is none for too long.
    pub(super) async fn leader(&self) -> Result<(u16, [u16; 2]), String> {
        let until = Instant::now() + TIMEOUT;
        loop {
            let status = self.run(&[], "lab status --json").await?;
            let status: Value = serde_json::from_str(&status).unwrap_or_default();
            let leader = (1..=3).find(|number| status["leader"] == name(*number).as_str());
            match leader {
                Some(1) => return Ok((1, [2, 3])),
                Some(2) => return Ok((2, [1, 3])),
                Some(leader) => return Ok((leader, [1, 2])),
                None if Instant::now() > until => return Err("there is no leader".to_owned()),
                None => sleep(RETRY).await,
            }
        }
    }

    /// Id of a member, which the list of members has.
    ///
    /// # Errors
    /// It is not in the list.
    pub(super) async fn member_id(&mut self, number: u16) -> Result<String, String> {
        let list = self.kelson_soon("member list").await?;
        let name = name(number);
        let mut members = list.lines().map(|line| line.split(", ").collect::<Vec<_>>());
        let found = members.find(|member| member.get(2) == Some(&name.as_str()));
        let id = found.and_then(|member| member.first().map(|id| (*id).to_owned()));
        id.ok_or_else(|| format!("{name} is not in the list of members"))
    }

    /// Says what happens next.
    pub(super) fn tell(&self, text: &str) {
        if !self.is_silent {
            crate::output::print_text(&format!("\n{text}"));
        }
    }

    /// Prints a command, which the caller then carries out.
    pub(super) fn print_step(&mut self, command: &str) {
        self.steps.push(command.to_owned());
        if !self.is_silent {
            crate::output::print_text(&format!("$ {command}"));
        }
    }

    fn print_output(&self, output: &str) {
        if !self.is_silent {
            output.lines().for_each(|line| crate::output::print_text(&format!("  {line}")));
        }
    }

    /// Sets a variable for all commands that follow.
    fn export(&mut self, name: &'static str, value: String) {
        self.print_step(&format!("export {name}={value}"));
        self.variables.retain(|(known, _)| *known != name);
        self.variables.push((name, value));
    }

    /// Runs `kelson` with these words.
    ///
    /// # Errors
    /// It fails.
    pub(super) async fn kelson(&mut self, words: &str) -> Result<String, String> {
        self.print_step(&format!("kelson {words}"));
        let output = self.run(&[], words).await?;
        self.print_output(&output);
        Ok(output)
    }

    /// As [`Stage::kelson`], without the output, which says the same as that of the command before.
    ///
    /// # Errors
    /// It fails.
    pub(super) async fn kelson_again(&mut self, words: &str) -> Result<(), String> {
        self.print_step(&format!("kelson {words}"));
        self.run(&[], words).await.map(drop)
    }

    /// As [`Stage::kelson`], for what succeeds only after a while.
    ///
    /// # Errors
    /// It still fails after [`TIMEOUT`].
    pub(super) async fn kelson_soon(&mut self, words: &str) -> Result<String, String> {
        self.print_step(&format!("kelson {words}"));
        let output = self.wait_silently(&[], words).await?;
        self.print_output(&output);
        Ok(output)
    }

    /// As [`Stage::kelson`], for what must fail.
    ///
    /// # Errors
    /// It succeeds.
    pub(super) async fn kelson_fails(&mut self, words: &str) -> Result<(), String> {
        self.print_step(&format!("kelson {words}"));
        match self.run(&[], words).await {
            Ok(_) => Err(format!("`kelson {words}` succeeds, and should not")),
            Err(error) => {
                self.print_output(&error);
                Ok(())
            }
        }
    }

    /// Repeats a command until it succeeds.
    ///
    /// # Errors
    /// It still fails after [`TIMEOUT`].
    pub(super) async fn wait_silently(
        &self,
        variables: &[(&'static str, String)],
        words: &str,
    ) -> Result<String, String> {
        let until = Instant::now() + TIMEOUT;
        loop {
            match self.run(variables, words).await {
                Err(_) if Instant::now() < until => sleep(RETRY).await,
                done => return done,
            }
        }
    }

    /// Runs `kelson` with these words and returns its output.
    ///
    /// # Errors
    /// It fails, or does not end.
    pub(super) async fn run(
        &self,
        variables: &[(&'static str, String)],
        words: &str,
    ) -> Result<String, String> {
        let mut process = self.spawn(variables, words, "output")?;
        let until = Instant::now() + COMMAND_TIMEOUT;
        let how = loop {
            match process.ended() {
                Some(how) => break how,
                None if Instant::now() > until => break "it does not end".to_owned(),
                None => sleep(TICK).await,
            }
        };
        let path = self.dir.join("output");
        let output = fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        let output = String::from_utf8_lossy(&output).into_owned();
        match how == STOPPED {
            true => Ok(output),
            false => Err(format!("{}\n`kelson {words}` {how}", output.trim_end())),
        }
    }

    /// Starts `kelson` with these words in the background. Its output goes to the file `log`.
    ///
    /// # Errors
    /// It cannot be started.
    pub(super) fn start(
        &mut self,
        variables: &[(&'static str, String)],
        words: &str,
        log: &str,
    ) -> Result<MemberProcess, String> {
        let set: String =
            variables.iter().map(|(name, value)| format!("{name}={value} ")).collect();
        self.print_step(&format!("{set}kelson {words} &"));
        self.spawn(variables, words, log)
    }

    fn spawn(
        &self,
        variables: &[(&'static str, String)],
        words: &str,
        log: &str,
    ) -> Result<MemberProcess, String> {
        let spawn = || {
            let log = File::create(self.dir.join(log))?;
            let mut command = process::command(&self.binary, &self.binary, log)?;
            let variables = self.variables.iter().chain(variables);
            command.args(words.split_whitespace()).current_dir(&self.dir);
            MemberProcess::spawn(command.envs(variables.map(|(name, value)| (name, value))))
        };
        spawn().map_err(|error| format!("cannot run `kelson {words}`: {error}"))
    }

    /// Deletes a file or a directory.
    ///
    /// # Errors
    /// It cannot be deleted.
    pub(super) fn remove(&mut self, path: &str) -> Result<(), String> {
        self.print_step(&format!("rm -r {path}"));
        let full = self.dir.join(path);
        let removed =
            if full.is_dir() { fs::remove_dir_all(&full) } else { fs::remove_file(&full) };
        removed.map_err(|error| format!("cannot delete {}: {error}", full.display()))
    }

    /// Moves a file or a directory.
    ///
    /// # Errors
    /// It cannot be moved.
    pub(super) fn rename(&mut self, from: &str, to: &str) -> Result<(), String> {
        self.print_step(&format!("mv {from} {to}"));
        fs::rename(self.dir.join(from), self.dir.join(to))
            .map_err(|error| format!("cannot move {from} to {to}: {error}"))
    }

    /// Prints the first line of a file that contains a text.
    ///
    /// # Errors
    /// There is none.
    pub(super) fn grep(&mut self, text: &str, path: &str) -> Result<(), String> {
        self.print_step(&format!("grep -m 1 '{text}' {path}"));
        let lines = fs::read_to_string(self.dir.join(path));
        let lines = lines.map_err(|error| format!("cannot read {path}: {error}"))?;
        let found = lines.lines().find(|line| line.contains(text));
        self.print_output(found.ok_or_else(|| format!("{path} does not say '{text}'"))?);
        Ok(())
    }

    /// Data directory of a member, as seen from the directory.
    pub(super) fn data_dir(&self, number: u16) -> String {
        format!("{LAB}/{}", name(number))
    }

    /// The certificates of the lab.
    ///
    /// # Errors
    /// They cannot be used.
    pub(super) fn certs(&self) -> Result<Certs, String> {
        Certs::ensure(self.dir.join(LAB).join("tls"))
    }

    /// Stops the lab in order.
    ///
    /// # Errors
    /// It does not end.
    pub(super) async fn stop_lab(&mut self) -> Result<(), String> {
        let Some(mut lab) = self.lab.take() else { return Ok(()) };
        lab.signal(Signal::TERM);
        let until = Instant::now() + END_TIMEOUT;
        while lab.ended().is_none() {
            if Instant::now() > until {
                return Err("the lab does not end".to_owned());
            }
            sleep(TICK).await;
        }
        Ok(())
    }

    /// Deletes the directory.
    ///
    /// # Errors
    /// Something cannot be deleted.
    pub(super) async fn clean_up(self) -> Result<(), String> {
        if let Some(volume) = &self.volume {
            rustix::mount::unmount(volume, UnmountFlags::DETACH)
                .map_err(|error| format!("cannot unmount {}: {error}", volume.display()))?;
        }
        let until = Instant::now() + END_TIMEOUT;
        loop {
            // A member that has just been killed may still hold its files.
            match fs::remove_dir_all(&self.dir) {
                Err(_) if Instant::now() < until => sleep(RETRY).await,
                done => {
                    return done
                        .map_err(|error| format!("cannot delete {}: {error}", self.dir.display()));
                }
            }
        }
    }
}
