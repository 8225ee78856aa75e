//! Starts a member: performs the steps of the start plan until the member's files are open, and
//! passes the files to the consensus layer.

mod heal;
pub(crate) mod join;
mod repair;
pub(crate) mod steps;

use futures::future::BoxFuture;
use kelson_migration::{RollbackState, hooks};
use kelson_raft::{Node, NodeConfig, StartError};
use kelson_storage::Reader;

use self::steps::{Prepared, prepare};

/// Opens the files of a member as the plan says, and then calls [`Node::start`].
///
/// # Errors
/// See [`StartError`]. Nothing is left running.
#[inline(never)]
pub fn start(
    config: NodeConfig,
) -> BoxFuture<'static, Result<(Node, Reader, RollbackState), StartError>> {
    // The body of an `async fn` would be compiled in each caller's crate.
    Box::pin(async move {
        Node::check_settings(&config)?;
        let prepared = prepare(&config).await;
        config.standby.send_replace(None);
        let Prepared { opened, takeover, rollback } = prepared?;
        let (node, reader) = Node::start(config, opened, hooks(&rollback, takeover)).await?;
        Ok((node, reader, rollback))
    })
}
