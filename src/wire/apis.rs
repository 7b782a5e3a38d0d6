//! The table of the requests that clients may send, and `ApiVersions`, which advertises it.

use bytes::Bytes;

use super::cluster::{disabled, log_dirs, nodes, quotas, reassignments, users};
use super::context::RequestContext;
use super::disconnect::Disconnect;
use super::operator::handlers::respond;
use super::operator::{data, messages};
use super::outcome::Outcome;
use super::{codes, configs, fetch, groups, metadata, offsets, produce, topics, transactions};
use crate::protocol::{
    ApiVersion, ApiVersionsRequest, ApiVersionsResponse, FinalizedFeatureKey, Format, Message, Request,
    SaslAuthenticateRequest, SaslHandshakeRequest, SupportedFeatureKey,
};
use crate::runtime::executor::BoxFuture;

/// Returns every supported request.
pub(super) fn all() -> Vec<Api> {
    let mut apis = vec![
        Api::in_connection::<ApiVersionsRequest>(),
        Api::in_connection::<SaslHandshakeRequest>(),
        Api::in_connection::<SaslAuthenticateRequest>(),
        Api::new(metadata::metadata),
        Api::new(metadata::describe_cluster),
        Api::new(metadata::find_coordinator),
        Api::with_outcome(produce::produce),
        Api::with_outcome(fetch::fetch),
        Api::new(offsets::list_offsets),
        Api::new(offsets::offset_for_leader_epoch),
        Api::new(offsets::delete_records),
        Api::new(transactions::init_producer_id),
        Api::new(transactions::add_partitions),
        Api::new(transactions::add_offsets),
        Api::new(transactions::end_txn),
        Api::with_scan_permit(transactions::admin::describe_producers),
        Api::with_scan_permit(transactions::admin::describe_transactions),
        Api::with_scan_permit(transactions::admin::list_transactions),
        Api::new(transactions::admin::write_txn_markers),
        Api::new(groups::join_group),
        Api::new(groups::sync_group),
        Api::new(groups::heartbeat),
        Api::new(groups::leave_group),
        Api::new(groups::consumer_group_heartbeat),
        Api::with_outcome(groups::offset_commit),
        Api::new(groups::txn_offset_commit),
        Api::new(groups::offset_fetch),
        Api::new(groups::offset_delete),
        Api::with_scan_permit(groups::list_groups),
        Api::with_scan_permit(groups::describe_groups),
        Api::with_scan_permit(groups::consumer_group_describe),
        Api::new(groups::delete_groups),
        Api::new(topics::create_topics),
        Api::new(topics::delete_topics),
        Api::new(topics::create_partitions),
        Api::new(topics::elect_leaders),
        Api::new(reassignments::alter),
        Api::new(reassignments::list),
        Api::new(quotas::describe),
        Api::new(quotas::alter),
        Api::new(log_dirs::describe),
        Api::new(log_dirs::alter),
        Api::new(nodes::describe_quorum),
        Api::new(nodes::add_raft_voter),
        Api::new(nodes::remove_raft_voter),
        Api::new(nodes::unregister_broker),
        Api::new(disabled::describe_acls),
        Api::new(disabled::create_acls),
        Api::new(disabled::delete_acls),
        Api::new(users::describe),
        Api::new(users::alter),
        Api::new(disabled::create_token),
        Api::new(disabled::renew_token),
        Api::new(disabled::expire_token),
        Api::new(disabled::describe_tokens),
        Api::with_scan_permit(configs::describe_configs),
        Api::new(configs::alter_configs),
        Api::new(configs::incremental_alter_configs),
    ];
    apis.extend(operator_apis());
    apis.sort_by_key(|api| api.key);
    apis
}

/// Returns taffrail's own requests, which are not advertised.
fn operator_apis() -> Vec<Api> {
    vec![
        Api::new(respond::<messages::GetStatus>),
        Api::new(respond::<messages::PlanRebalance>),
        Api::new(respond::<messages::PlanDrain>),
        Api::new(respond::<messages::PlanReplicationFactor>),
        Api::new(respond::<messages::Reassign>),
        Api::new(respond::<messages::ListReassignments>),
        Api::new(respond::<messages::CancelReassignments>),
        Api::new(respond::<messages::ElectPreferredLeaders>),
        Api::new(respond::<messages::SetVoter>),
        Api::new(respond::<messages::SetCordoned>),
        Api::new(respond::<messages::UnregisterNode>),
        Api::new(respond::<messages::ElectUncleanLeader>),
        Api::new(respond::<messages::AcknowledgeDataLoss>),
        Api::new(respond::<messages::GetReplicaStatus>),
        Api::new(respond::<messages::VerifyReplica>),
        Api::new(respond::<messages::AcknowledgeCorruption>),
        Api::new(respond::<messages::AttachStore>),
        Api::new(data::respond::<messages::GetTopics>),
        Api::new(data::respond::<messages::GetPartitions>),
        Api::new(data::respond::<messages::GetSegments>),
        Api::new(data::respond::<messages::FindOffset>),
        Api::new(data::respond::<messages::DeleteRecords>),
        Api::with_outcome(data::fetch),
        Api::new(data::respond::<messages::ProduceRecords>),
        Api::new(data::respond::<messages::GetGroups>),
        Api::new(data::respond::<messages::GetGroup>),
        Api::new(data::respond::<messages::GetLag>),
        Api::new(data::respond::<messages::ResetGroup>),
        Api::new(data::respond::<messages::DeleteGroup>),
    ]
}

/// Decodes a request's body. Returns the future that handles the request, and the number of bytes that decoding has
/// allocated.
type Handler =
    Box<dyn Fn(RequestContext, Bytes) -> Result<(BoxFuture<'static, Outcome>, usize), Disconnect> + Send + Sync>;

/// One kind of request.
pub(super) struct Api {
    pub(super) key: i16,
    pub(super) format: Format,
    /// `None` if the connection handles the request itself.
    pub(super) handler: Option<Handler>,
}

impl Api {
    /// Creates the entry for a handler that always responds.
    fn new<R: Request, F>(handler: fn(RequestContext, R) -> F) -> Self
    where
        F: Future<Output = R::Response> + Send + 'static,
    {
        Self::with_outcome(move |context: RequestContext, request| {
            let version = context.version;
            let response = handler(context, request);
            async move { Outcome::respond(&response.await, version) }
        })
    }

    /// Like [`Self::new`], for a request whose response can list much of the log's state. Such a request needs much
    /// memory, so it first waits for a *scan permit*, of which the server has only a few.
    fn with_scan_permit<R: Request, F>(handler: fn(RequestContext, R) -> F) -> Self
    where
        F: Future<Output = R::Response> + Send + 'static,
    {
        Self::with_outcome(move |context: RequestContext, request| async move {
            match context.acquire_scan_permit().await {
                Ok(()) => Outcome::respond(&handler(context.clone(), request).await, context.version),
                Err(_) => Outcome::Close(Disconnect::TimedOut),
            }
        })
    }

    /// Creates the entry for a handler that can also delay or omit its response, or close the connection.
    fn with_outcome<R: Request, F>(handler: impl Fn(RequestContext, R) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        let handler: Handler = Box::new(move |context, body| {
            let mut request = R::default();
            let decoded_bytes = R::FORMAT.decode_from_client(&mut request, context.version, body)?;
            Ok((Box::pin(handler(context, request)), decoded_bytes))
        });
        Self { handler: Some(handler), ..Self::in_connection::<R>() }
    }

    /// Creates the entry for a request that the connection handles itself.
    const fn in_connection<R: Request>() -> Self {
        Self { key: R::API_KEY, format: R::FORMAT, handler: None }
    }
}

pub(super) fn decode<R: Request>(version: i16, body: Bytes) -> Result<R, Disconnect> {
    let mut request = R::default();
    R::FORMAT.decode_from_client(&mut request, version, body)?;
    Ok(request)
}

/// Responds to `ApiVersions`. A version that is too new gets an error in the layout of version 0, which every client
/// can read (KIP-511).
pub(super) fn api_versions(apis: &[Api], version: i16) -> Outcome {
    // The keys from `FIRST_KEY` on belong to taffrail's own requests.
    let advertised = apis.iter().filter(|api| api.key < messages::FIRST_KEY);
    let api_keys = advertised.map(|Api { key, format, .. }| ApiVersion {
        api_key: *key,
        min_version: *format.versions.start(),
        max_version: *format.versions.end(),
    });
    let mut response = ApiVersionsResponse { api_keys: api_keys.collect(), ..ApiVersionsResponse::default() };
    if !ApiVersionsRequest::FORMAT.versions.contains(&version) {
        response.error = Some(codes::UNSUPPORTED_VERSION);
        return Outcome::respond(&response, 0);
    }
    // Clients use KIP-890's transaction protocol only if this feature is finalized.
    let name = "transaction.version".to_owned();
    let level = 2;
    response.supported_features.push(SupportedFeatureKey { name: name.clone(), min_version: 1, max_version: level });
    response.finalized_features.push(FinalizedFeatureKey { name, max_version_level: level, min_version_level: level });
    response.finalized_features_epoch = 0;
    Outcome::respond(&response, version)
}
