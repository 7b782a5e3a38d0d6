//! Answers the requests for ACLs and delegation tokens. Both are disabled, as in Kafka's default configuration.
//!
//! Every Kafka broker advertises these requests, so clients take a server without them for a very old one.

use crate::error::Result;
use crate::protocol::{
    AclCreationResult, CreateAclsRequest, CreateAclsResponse, CreateDelegationTokenRequest,
    CreateDelegationTokenResponse, DeleteAclsFilterResult, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest,
    DescribeAclsResponse, DescribeDelegationTokenRequest, DescribeDelegationTokenResponse,
    ExpireDelegationTokenRequest, ExpireDelegationTokenResponse, RenewDelegationTokenRequest,
    RenewDelegationTokenResponse,
};
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::security::{Operation, Resource};

pub(in crate::wire) async fn describe_acls(context: RequestContext, _: DescribeAclsRequest) -> DescribeAclsResponse {
    let (error, error_message) = codes::fields(&reject_acls(&context, Operation::Describe));
    DescribeAclsResponse { error, error_message, ..Default::default() }
}

pub(in crate::wire) async fn create_acls(context: RequestContext, request: CreateAclsRequest) -> CreateAclsResponse {
    let (error, error_message) = codes::fields(&reject_acls(&context, Operation::Alter));
    let result = AclCreationResult { error, error_message };
    CreateAclsResponse { results: vec![result; request.creations.len()], ..Default::default() }
}

pub(in crate::wire) async fn delete_acls(context: RequestContext, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let (error, error_message) = codes::fields(&reject_acls(&context, Operation::Alter));
    let result = DeleteAclsFilterResult { error, error_message, matching_acls: Vec::new() };
    DeleteAclsResponse { filter_results: vec![result; request.filters.len()], ..Default::default() }
}

fn reject_acls(context: &RequestContext, operation: Operation) -> Result<()> {
    context.authorize(operation, Resource::Cluster)?;
    // Tools look for this text of Kafka's.
    Err(codes::with_message(&codes::SECURITY_DISABLED, "No Authorizer is configured on the broker"))
}

pub(in crate::wire) async fn create_token(
    _: RequestContext,
    _: CreateDelegationTokenRequest,
) -> CreateDelegationTokenResponse {
    CreateDelegationTokenResponse { error: Some(codes::DELEGATION_TOKEN_AUTH_DISABLED), ..Default::default() }
}

pub(in crate::wire) async fn renew_token(
    _: RequestContext,
    _: RenewDelegationTokenRequest,
) -> RenewDelegationTokenResponse {
    RenewDelegationTokenResponse { error: Some(codes::DELEGATION_TOKEN_AUTH_DISABLED), ..Default::default() }
}

pub(in crate::wire) async fn expire_token(
    _: RequestContext,
    _: ExpireDelegationTokenRequest,
) -> ExpireDelegationTokenResponse {
    ExpireDelegationTokenResponse { error: Some(codes::DELEGATION_TOKEN_AUTH_DISABLED), ..Default::default() }
}

pub(in crate::wire) async fn describe_tokens(
    _: RequestContext,
    _: DescribeDelegationTokenRequest,
) -> DescribeDelegationTokenResponse {
    DescribeDelegationTokenResponse { error: Some(codes::DELEGATION_TOKEN_AUTH_DISABLED), ..Default::default() }
}
