//! Implements the hooks through which the consensus layer calls the migration code.

use kelson_raft::Hooks;

use crate::mixed::changes::EtcdChanges;
use crate::mixed::commands::entry_of;
use crate::mixed::rule::EtcdRule;
use crate::peers::EtcdPeers;
use crate::rollback::RollbackState;
use crate::takeover::PendingTakeover;

/// The hooks of a member. Each member needs them, because `kelson hand-back` can make any cluster a mixed one.
pub fn hooks(rollback: &RollbackState, takeover: Option<PendingTakeover>) -> Hooks {
    Hooks {
        second_log: rollback.second_log(),
        pending_files: takeover.map(|takeover| Box::new(takeover) as _),
        entry_of,
        quorum_rule: EtcdRule::shared,
        change_rule: EtcdChanges::boxed,
        peer_adapter: EtcdPeers::start,
    }
}
