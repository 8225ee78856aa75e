//! The drill in which the certificates of all members expire.

use std::time::Duration;

use tokio::time::sleep;

use super::stage::Stage;
use crate::dir::name;

/// How long the certificates are valid that nobody renews. Members look for new files with each
/// connection.
const LIFETIME: Duration = Duration::from_secs(5);
const RENEWED: Duration = Duration::from_secs(365 * 24 * 3600);

/// New certificates are used at once, without a restart.
pub(super) async fn expired_certificate(stage: &mut Stage) -> Result<(), String> {
    stage.prepare(true, &[])?;
    stage.begin().await?;
    let certs = stage.certs()?;
    stage.tell(&format!(
        "The certificates of the members are valid for {} more seconds. Nobody has renewed them.",
        LIFETIME.as_secs()
    ));
    certs.issue(LIFETIME, &stage.dir.join("old"))?;
    replace(stage, "old")?;
    sleep(LIFETIME + Duration::from_secs(1)).await;

    stage.tell(
        "The certificates have expired. Open connections keep working, but new connections fail, \
         also between members.",
    );
    stage.kelson_fails("endpoint health").await?;
    let (_, [follower, _]) = stage.leader().await?;
    stage.kelson(&format!("lab restart {}", name(follower))).await?;
    stage.load()?.goes_on().await?;

    stage.tell("Replace the certificate files. No member has to restart.");
    certs.issue(RENEWED, &stage.dir.join("new"))?;
    replace(stage, "new")?;
    stage.kelson_soon("endpoint health").await?;
    stage.kelson("lab wait").await?;
    stage.load()?.goes_on().await
}

/// Moves the files to the place where the members read them.
fn replace(stage: &mut Stage, from: &str) -> Result<(), String> {
    for file in ["server.pem", "server-key.pem", "peer.pem", "peer-key.pem"] {
        stage.rename(&format!("{from}/{file}"), &format!("kelson-lab/tls/{file}"))?;
    }
    Ok(())
}
