//! Pauses kube-controller-manager by holding its Lease. The active one exits when it cannot renew that, and a
//! successor fills its caches only when it leads. So nothing is deleted or recreated during an undo, and the garbage
//! collector forgets which owners were deleted. The Lease of a command that is killed ends by itself.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kelson_api::etcdserverpb::PutRequest;
use kelson_backup::UtcTime;
use kelson_kubernetes::LeaderLease;

use super::live::{Live, Put, failure};

const HOLDER: &str = "kelson-undo";
/// Also that of kube-controller-manager.
const RENEW_EVERY: Duration = Duration::from_secs(2);
/// The default of kube-controller-manager. Its Lease has 1 s once it was released.
const DURATION_MIN: Duration = Duration::from_secs(15);
/// A Lease that is older is no sign of an election: the controllers may run without one by now.
const AGE_MAX: Duration = Duration::from_secs(600);
/// The holder renews it every two seconds, and may do so between our read and our write.
const ATTEMPTS: usize = 10;

/// The Lease, whether it is held or not.
pub(super) struct Pause {
    key: Bytes,
    are_stopped: bool,
    holder: String,
    /// The revision and the time of our last write, while it is held.
    held: Option<(i64, Instant)>,
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

impl Pause {
    /// `are_stopped` is what the user has confirmed.
    pub(super) fn new(prefix: &str, are_stopped: bool) -> Self {
        Self {
            key: format!("{prefix}/leases/kube-system/kube-controller-manager").into(),
            are_stopped,
            holder: format!("{HOLDER}_{}_{}", std::process::id(), since_1970().as_nanos()),
            held: None,
        }
    }

    fn read(&self, live: &Live<'_>) -> Result<Option<(Option<LeaderLease>, i64)>, String> {
        let kv = live.get(std::slice::from_ref(&self.key), false)?.pop().flatten();
        Ok(kv.map(|kv| (LeaderLease::read(&kv.value), kv.mod_revision)))
    }

    /// Whether the Lease is to be held.
    fn is_needed(&self, live: &Live<'_>) -> Result<bool, String> {
        let reason = match self.read(live)? {
            None => "it has no Lease".to_owned(),
            Some((None, _)) => "its Lease cannot be read".to_owned(),
            Some((Some(lease), _)) => {
                let age = since_1970().saturating_sub(Duration::from_secs(lease.renewed_at));
                // A Lease that is being renewed says more than the flag.
                if age <= lease.duration || age <= AGE_MAX && !self.are_stopped {
                    return Ok(true);
                }
                let time = UtcTime::from_seconds(lease.renewed_at);
                format!("its Lease was last renewed at {}", time.unwrap_or_else(UtcTime::now))
            }
        };
        match self.are_stopped {
            true => Ok(false),
            false => Err(format!(
                "cannot pause kube-controller-manager, because {reason}. The controllers would \
                 delete or recreate the restored objects: stop kube-controller-manager on all \
                 nodes, repeat this command with --controllers-stopped, and then start it again"
            )),
        }
    }

    /// Tells what [`Self::begin`] would do, and fails if that would.
    pub(super) fn announcement(&self, live: &Live<'_>) -> Result<&'static str, String> {
        Ok(match self.is_needed(live)? {
            true => {
                "pause kube-controller-manager by holding its Lease: the active instance exits \
                 and must be restarted, which the kubelet and systemd do automatically"
            }
            false => "",
        })
    }

    /// Returns when no controller manager leads.
    pub(super) fn begin(&mut self, live: &Live<'_>) -> Result<(), String> {
        if !self.is_needed(live)? {
            return Ok(());
        }
        self.await_other_undo(live)?;
        let before = self.write(live, true)?;
        // The leader gives up after its renew deadline, which is below the duration, and one more attempt.
        let wait = match before.holder.is_empty() {
            true => Duration::ZERO,
            false => before.duration + RENEW_EVERY,
        };
        eprintln!(
            "pausing kube-controller-manager by holding its Lease: the active instance exits \
             within {} s",
            wait.as_secs()
        );
        let until = Instant::now() + wait;
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            std::thread::sleep(left.min(RENEW_EVERY));
            self.keep(live).map_err(|error| format!("{error}; repeat the command"))?;
        }
        Ok(())
    }

    /// Returns when no other undo holds the Lease, or when that has stopped renewing it, as a killed one does.
    fn await_other_undo(&self, live: &Live<'_>) -> Result<(), String> {
        let mut seen: Option<(i64, Instant)> = None;
        while let Some((Some(lease), revision)) = self.read(live)?
            && lease.holder.starts_with(HOLDER)
        {
            if seen.is_none() {
                eprintln!(
                    "waiting for another undo, which holds the Lease of kube-controller-manager"
                );
            }
            seen.take_if(|(last, _)| *last != revision);
            if seen.get_or_insert((revision, Instant::now())).1.elapsed() > 3 * RENEW_EVERY {
                break;
            }
            std::thread::sleep(RENEW_EVERY / 10);
        }
        Ok(())
    }

    /// Renews the Lease if that is due. Long work calls this all along.
    pub(super) fn keep(&mut self, live: &Live<'_>) -> Result<(), String> {
        match self.held {
            Some((_, since)) if since.elapsed() >= RENEW_EVERY => self.renew(live),
            _ => Ok(()),
        }
    }

    /// Fails if somebody has taken the Lease.
    pub(super) fn renew(&mut self, live: &Live<'_>) -> Result<(), String> {
        if self.held.is_some() { self.write(live, true).map(drop) } else { Ok(()) }
    }

    /// The key and the revision that each write must find, so that none comes after the pause.
    pub(super) fn guard(&self) -> Option<(Bytes, i64)> {
        self.held.map(|(revision, _)| (self.key.clone(), revision))
    }

    /// Lets the next controller manager lead.
    pub(super) fn end(&mut self, live: &Live<'_>) -> Result<(), String> {
        if self.held.is_some() {
            self.write(live, false)?;
            self.held = None;
            eprintln!(
                "released the Lease: start kube-controller-manager again, unless the \
                kubelet or systemd restarts it"
            );
        }
        Ok(())
    }

    /// Takes, renews or releases the Lease, and returns it as it was.
    fn write(&mut self, live: &Live<'_>, holds: bool) -> Result<LeaderLease, String> {
        let lost = "the pause of kube-controller-manager has ended too early";
        let holder = if holds { self.holder.as_str() } else { "" };
        for attempt in 0..ATTEMPTS {
            let Some((Some(lease), revision)) = self.read(live)? else {
                return Err(format!("{lost}: its Lease is gone"));
            };
            if self.held.is_some() && lease.holder != self.holder {
                // The answer to a release may have been lost.
                return match !holds && attempt > 0 {
                    true => Ok(lease),
                    false => Err(format!("{lost}: {:?} has taken its Lease", lease.holder)),
                };
            }
            let value = lease.held_by(holder, lease.duration.max(DURATION_MIN), since_1970());
            let value = value.ok_or("the Lease of kube-controller-manager cannot be changed")?;
            let request = PutRequest { key: self.key.clone(), value, ..Default::default() };
            let sent = Instant::now();
            let written = live.put_together(None, &[Put { request, expected: Some(revision) }]);
            if let Some(revision) = written.map_err(|error| failure("write", &self.key, &error))? {
                self.held = Some((revision, sent));
                return Ok(lease);
            }
        }
        Err("the Lease of kube-controller-manager cannot be acquired, because it changes too often"
            .to_owned())
    }
}
