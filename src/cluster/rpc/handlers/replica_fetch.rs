//! Handles the requests that replicas send to each other.

use std::sync::Arc;

use crate::cluster::replica_manager::ReplicaManager;
use crate::cluster::rpc::router::Router;
use crate::protocol::{InterruptFetchRequest, InterruptFetchResponse, ReplicaFetchRequest, ReplicaFetchResponse};

pub(crate) fn register(router: &Router, replicas: &ReplicaManager) {
    replicas.register_repair_handler(router);
    let sessions = Arc::clone(replicas.sessions());
    router.register(move |context, request: ReplicaFetchRequest| {
        let sessions = Arc::clone(&sessions);
        async move {
            let fetch = sessions.fetch(context.from, request.fetch).await?;
            Ok(ReplicaFetchResponse { fetch })
        }
    });
    let sessions = Arc::clone(replicas.sessions());
    router.register(move |context, request: InterruptFetchRequest| {
        sessions.interrupt(context.from, request.session_id, request.session_epoch);
        std::future::ready(Ok(InterruptFetchResponse {}))
    });
}
