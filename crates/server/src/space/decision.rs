//! Decides which NOSPACE alarm this member has, from the quota, the memory and the disks. The
//! decision does no I/O.

use kelson_api::etcdserverpb::AlarmType;
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_storage::NOSPACE_WITH_RESERVE;

/// The stored type of the ordinary ("strict") NOSPACE alarm, as in etcd. While it is active, every
/// write is refused when it is applied.
pub(super) const NOSPACE_STRICT: i32 = AlarmType::Nospace as i32;

/// The inputs of the decision.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    /// A write has just been refused because of the quota or the memory limit.
    pub(super) is_write_refused: bool,
    /// The store has been well below the quota and the memory limit for some time.
    pub(super) has_room: bool,
    /// The disks of too many voters are full.
    pub(super) are_disks_full: bool,
    /// Every member supports [`NOSPACE_WITH_RESERVE`], the alarm that refuses all writes except
    /// vital Kubernetes writes.
    pub(super) allows_reserve: bool,
    /// This member's ordinary NOSPACE alarm, which refuses all writes, is active.
    pub(super) has_strict_alarm: bool,
    /// This member's [`NOSPACE_WITH_RESERVE`] alarm, which still admits vital Kubernetes writes, is
    /// active.
    pub(super) has_reserve_alarm: bool,
}

/// The state that one decision passes on to the next. It is needed because the log does not record
/// who has raised an ordinary NOSPACE alarm (the kind that refuses all writes), or why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Causes {
    /// The quota or the memory limit has raised the alarm, and there is no room yet.
    is_store_full: bool,
    /// This member has itself proposed its ordinary NOSPACE alarm, which refuses all writes, and
    /// must therefore clear it. An alarm that a client has raised is not cleared.
    owns_strict_alarm: bool,
}

impl Causes {
    /// Records that a change from [`Causes::decide`] was applied.
    pub(super) fn note_applied(&mut self, change: (AlarmAction, i32)) {
        self.owns_strict_alarm &= change != (AlarmAction::Deactivate, NOSPACE_STRICT);
    }

    /// Returns the changes to propose, in order, each with the stored type of its alarm.
    pub(super) fn decide(&mut self, facts: Facts) -> Vec<(AlarmAction, i32)> {
        // As in etcd, an alarm that an operator has disarmed returns only with the next refused
        // write.
        let is_still_raised =
            facts.has_reserve_alarm || self.is_store_full && facts.has_strict_alarm;
        self.is_store_full = facts.is_write_refused || is_still_raised && !facts.has_room;
        let needs_reserve_alarm = self.is_store_full && facts.allows_reserve;
        let needs_strict_alarm =
            facts.are_disks_full || self.is_store_full && !facts.allows_reserve;
        self.owns_strict_alarm |=
            if facts.has_strict_alarm { facts.is_write_refused } else { needs_strict_alarm };
        // Alarms are raised before others are cleared, so that a switch between the two kinds
        // leaves no time without an alarm. An alarm that this member proposed is cleared even if it
        // is not active, because a proposal that has timed out may still be applied.
        let changes = [
            (needs_strict_alarm && !facts.has_strict_alarm, AlarmAction::Activate, NOSPACE_STRICT),
            (
                needs_reserve_alarm && !facts.has_reserve_alarm,
                AlarmAction::Activate,
                NOSPACE_WITH_RESERVE,
            ),
            (
                !needs_strict_alarm && self.owns_strict_alarm,
                AlarmAction::Deactivate,
                NOSPACE_STRICT,
            ),
            (
                !needs_reserve_alarm && facts.has_reserve_alarm,
                AlarmAction::Deactivate,
                NOSPACE_WITH_RESERVE,
            ),
        ];
        changes
            .into_iter()
            .filter_map(|(is_due, action, kind)| is_due.then_some((action, kind)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one decision for each word of `steps`. Returns the active alarms after each decision:
    /// `S` for the strict alarm, and `R` for the alarm with a reserve.
    fn play(steps: &str) -> String {
        let mut causes = Causes::default();
        let mut facts = Facts { allows_reserve: true, ..Facts::default() };
        let alarms = steps.split(' ').map(|step| {
            facts.is_write_refused = step == "refused";
            match step {
                "room" => facts.has_room = true,
                "disks-full" | "disks-free" => facts.are_disks_full = step == "disks-full",
                "old-member" | "upgraded" => facts.allows_reserve = step == "upgraded",
                "client-raises" => facts.has_strict_alarm = true,
                "disarm" => {
                    facts = Facts { has_strict_alarm: false, has_reserve_alarm: false, ..facts }
                }
                _ => {}
            }
            for (action, kind) in causes.decide(facts) {
                let is_active = action == AlarmAction::Activate;
                match kind {
                    NOSPACE_STRICT => facts.has_strict_alarm = is_active,
                    _ => facts.has_reserve_alarm = is_active,
                }
                causes.note_applied((action, kind));
            }
            ["-", "S", "R", "SR"]
                [usize::from(facts.has_strict_alarm) + 2 * usize::from(facts.has_reserve_alarm)]
        });
        Vec::from_iter(alarms).join(" ")
    }

    #[test]
    fn an_alarm_lasts_as_long_as_its_cause() {
        for (steps, alarms) in [
            ("refused wait room", "R R -"),
            ("old-member refused wait room", "- S S -"),
            ("refused old-member wait upgraded room", "R S S R -"),
            ("refused disarm wait refused", "R - - R"),
            ("disks-full disarm disks-free", "S S -"),
            ("refused disks-full room disks-free", "R SR S -"),
            ("refused disks-full disks-free room", "R SR R -"),
            ("client-raises room disks-full disks-free", "S S S S"),
            ("old-member refused disarm client-raises room", "- S - S S"),
            // A start treats the alarm of an earlier run like a refused write.
            ("old-member client-raises refused room", "- S S -"),
        ] {
            assert_eq!(play(steps), alarms, "{steps}");
        }
    }
}
