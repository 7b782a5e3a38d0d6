//! The requests for SCRAM credentials, ACLs and delegation tokens.

use std::time::Duration;

use bytes::Bytes;

use crate::error::Error;
use crate::protocol::structs;

structs! {
    struct DescribeUserScramCredentialsRequest {
        /// `None` or empty for all users.
        users: Option<Vec<UserName>>,
    }

    struct UserName {
        name: String,
    }

    struct DescribeUserScramCredentialsResponse {
        throttle_time: Duration,
        error: Option<Error>,
        error_message: Option<String>,
        results: Vec<DescribeUserScramCredentialsResult>,
    }

    struct DescribeUserScramCredentialsResult {
        user: String,
        error: Option<Error>,
        error_message: Option<String>,
        credential_infos: Vec<CredentialInfo>,
    }

    struct CredentialInfo {
        mechanism: i8,
        iterations: i32,
    }

    struct AlterUserScramCredentialsRequest {
        deletions: Vec<ScramCredentialDeletion>,
        upsertions: Vec<ScramCredentialUpsertion>,
    }

    struct ScramCredentialDeletion {
        name: String,
        mechanism: i8,
    }

    struct ScramCredentialUpsertion {
        name: String,
        mechanism: i8,
        iterations: i32,
        salt: Bytes,
        /// This is enough to log in, so it is never stored or logged.
        salted_password: Bytes,
    }

    struct AlterUserScramCredentialsResponse {
        throttle_time: Duration,
        results: Vec<AlterUserScramCredentialsResult>,
    }

    struct AlterUserScramCredentialsResult {
        user: String,
        error: Option<Error>,
        error_message: Option<String>,
    }

    struct DescribeAclsRequest {
        resource_type_filter: i8,
        resource_name_filter: Option<String>,
        pattern_type_filter: i8,
        principal_filter: Option<String>,
        host_filter: Option<String>,
        operation: i8,
        permission_type: i8,
    }

    struct DescribeAclsResponse {
        throttle_time: Duration,
        error: Option<Error>,
        error_message: Option<String>,
        resources: Vec<DescribeAclsResource>,
    }

    struct DescribeAclsResource {
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        acls: Vec<AclDescription>,
    }

    struct AclDescription {
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }

    struct CreateAclsRequest {
        creations: Vec<AclCreation>,
    }

    struct AclCreation {
        resource_type: i8,
        resource_name: String,
        resource_pattern_type: i8,
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }

    struct CreateAclsResponse {
        throttle_time: Duration,
        results: Vec<AclCreationResult>,
    }

    struct AclCreationResult {
        error: Option<Error>,
        error_message: Option<String>,
    }

    struct DeleteAclsRequest {
        filters: Vec<DescribeAclsRequest>,
    }

    struct DeleteAclsResponse {
        throttle_time: Duration,
        filter_results: Vec<DeleteAclsFilterResult>,
    }

    struct DeleteAclsFilterResult {
        error: Option<Error>,
        error_message: Option<String>,
        matching_acls: Vec<DeleteAclsMatchingAcl>,
    }

    struct DeleteAclsMatchingAcl {
        error: Option<Error>,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }

    struct CreateDelegationTokenRequest {
        owner_principal_type: Option<String> [versions 3..=3],
        owner_principal_name: Option<String> [versions 3..=3],
        renewers: Vec<TokenPrincipal>,
        max_lifetime: i64,
    }

    struct TokenPrincipal {
        principal_type: String,
        principal_name: String,
    }

    struct CreateDelegationTokenResponse {
        error: Option<Error>,
        principal_type: String,
        principal_name: String,
        token_requester_principal_type: String [versions 3..=3],
        token_requester_principal_name: String [versions 3..=3],
        issue_timestamp: i64 = -1,
        expiry_timestamp: i64 = -1,
        max_timestamp: i64 = -1,
        token_id: String,
        hmac: Bytes,
        throttle_time: Duration,
    }

    struct RenewDelegationTokenRequest {
        hmac: Bytes,
        renew_period: i64,
    }

    struct RenewDelegationTokenResponse {
        error: Option<Error>,
        expiry_timestamp: i64 = -1,
        throttle_time: Duration,
    }

    struct ExpireDelegationTokenRequest {
        hmac: Bytes,
        expiry_time_period: i64,
    }

    struct ExpireDelegationTokenResponse {
        error: Option<Error>,
        expiry_timestamp: i64 = -1,
        throttle_time: Duration,
    }

    struct DescribeDelegationTokenRequest {
        owners: Option<Vec<TokenPrincipal>>,
    }

    struct DescribeDelegationTokenResponse {
        error: Option<Error>,
        tokens: Vec<DescribedDelegationToken>,
        throttle_time: Duration,
    }

    struct DescribedDelegationToken {
        principal_type: String,
        principal_name: String,
        token_requester_principal_type: String [versions 3..=3],
        token_requester_principal_name: String [versions 3..=3],
        issue_timestamp: i64 = -1,
        expiry_timestamp: i64 = -1,
        max_timestamp: i64 = -1,
        token_id: String,
        hmac: Bytes,
        renewers: Vec<TokenPrincipal>,
    }
}
