//! The Lock service: a mutex that is held by the owner of the oldest key under a name.
//! `concurrency` and `candidate` implement the rules, and the service itself stores no state.

use kelson_api::v3lockpb::lock_server::Lock;
use kelson_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status};

use super::admission::Admission;
use super::candidate::acquire;
use super::concurrency::InternalServices;
use crate::app::App;

/// Serves locks.
pub(super) struct LockService {
    admission: Admission,
    services: InternalServices,
}

impl LockService {
    pub(super) fn new(app: &App, services: InternalServices) -> Self {
        Self { admission: Admission::new(app), services }
    }
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        // The caller's permissions are checked by the services that are called below.
        let _caller =
            self.admission.admit_unary(request.metadata(), request.extensions(), false)?;
        let client = self.services.client_for(&request);
        let LockRequest { name, lease } = request.into_inner();
        let lease = client.lease(lease).await?;
        let winner = acquire(client, &name, lease, None).await?;
        let winner = winner.ok_or_else(|| Status::unknown("mutex: session is expired"))?;
        Ok(Response::new(LockResponse { header: winner.won, key: winner.key }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        // The caller's permissions are checked by the KV service, which deletes the key.
        let _caller =
            self.admission.admit_unary(request.metadata(), request.extensions(), false)?;
        let client = self.services.client_for(&request);
        let header = client.delete(request.into_inner().key).await?;
        Ok(Response::new(UnlockResponse { header }))
    }
}
