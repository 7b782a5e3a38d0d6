//! Describes and changes the SCRAM credentials that the cluster's metadata stores (KIP-554).

use crate::error::{Error, Result};
use crate::metadata::state_machine::SettingChange;
use crate::protocol::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use crate::util::collections::{SortedMap, SortedSet};
use crate::wire::context::RequestContext;
use crate::wire::sasl::accounts::{Accounts, setting_name};
use crate::wire::sasl::credential::{Credential, ITERATIONS};
use crate::wire::sasl::mechanism::ScramHash;
use crate::wire::sasl::users::check_name;
use crate::wire::security::{Operation, Resource};
use crate::wire::{admin, codes};

/// A credential with a salt of this size still fits in a setting.
const MAX_SALT_BYTES: usize = 512;

pub(in crate::wire) async fn describe(
    context: RequestContext,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let mut response = DescribeUserScramCredentialsResponse::default();
    if let Err(error) = context.authorize(Operation::Describe, Resource::Cluster) {
        response.error = Some(error);
        return response;
    }
    admin::sync_metadata(&context).await;
    let accounts = context.session.accounts();
    let requested = request.users.iter().flatten().map(|user| user.name.as_str());
    let duplicates = admin::duplicates(requested.clone());
    let mut names: SortedSet<&str> = requested.collect();
    if names.is_empty() {
        names = accounts.names();
    }
    for name in names {
        let result = if duplicates.contains(&name) { Err(duplicate()) } else { describe_user(&accounts, name) };
        let (error, error_message) = codes::fields(&result);
        response.results.push(DescribeUserScramCredentialsResult {
            user: name.to_owned(),
            error,
            error_message,
            credential_infos: result.unwrap_or_default(),
        });
    }
    response
}

fn describe_user(accounts: &Accounts<'_>, name: &str) -> Result<Vec<CredentialInfo>> {
    let mut infos = Vec::new();
    for Credential { hash, iterations, .. } in accounts.credentials(name) {
        infos.push(CredentialInfo { mechanism: hash as i8, iterations: iterations.cast_signed() });
    }
    if infos.is_empty() { Err(not_found()) } else { Ok(infos) }
}

/// Applies the valid changes in one step. As in Kafka, a request may name each user only once.
pub(in crate::wire) async fn alter(
    context: RequestContext,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let mut alterations = SortedMap::new();
    for deletion in &request.deletions {
        add(&mut alterations, &deletion.name, Alteration::Delete(deletion));
    }
    for upsertion in &request.upsertions {
        add(&mut alterations, &upsertion.name, Alteration::Upsert(upsertion));
    }
    let outcome = apply(&context, &alterations).await;

    let mut response = AlterUserScramCredentialsResponse::default();
    for &name in alterations.keys() {
        let error = match &outcome {
            Ok(rejected) => rejected.get(name),
            Err(error) => Some(error),
        };
        response.results.push(AlterUserScramCredentialsResult {
            user: name.to_owned(),
            error: error.map(codes::bare),
            error_message: error.and_then(codes::message),
        });
    }
    response
}

/// What a request asks for one user.
enum Alteration<'a> {
    Delete(&'a ScramCredentialDeletion),
    Upsert(&'a ScramCredentialUpsertion),
    Duplicate,
}

fn add<'a>(alterations: &mut SortedMap<&'a str, Alteration<'a>>, name: &'a str, alteration: Alteration<'a>) {
    let alteration = if alterations.contains_key(name) { Alteration::Duplicate } else { alteration };
    alterations.insert(name, alteration);
}

/// Stores the valid alterations, and returns the errors of the others.
async fn apply<'a>(
    context: &RequestContext,
    alterations: &SortedMap<&'a str, Alteration<'a>>,
) -> Result<SortedMap<&'a str, Error>> {
    context.authorize(Operation::Alter, Resource::Cluster)?;
    // With stale metadata, a deletion could report that a working credential does not exist.
    let image = admin::latest_image(context).await?;
    let accounts = Accounts { image, ..context.session.accounts() };
    let mut changes = Vec::new();
    let mut rejected = SortedMap::new();
    for (&name, alteration) in alterations {
        match validate(&accounts, name, alteration) {
            Ok(change) => changes.push(change),
            Err(error) => {
                rejected.insert(name, error);
            }
        }
    }
    admin::change_settings(context, changes, /* validate only */ false).await?;
    Ok(rejected)
}

fn validate(accounts: &Accounts<'_>, name: &str, alteration: &Alteration<'_>) -> Result<SettingChange> {
    check_name(name).map_err(|reason| unacceptable(&reason))?;
    if accounts.configured_credentials(name).is_some() {
        return Err(unacceptable("the user is defined in the server's users file; change it there"));
    }
    match alteration {
        Alteration::Delete(deletion) => {
            let setting = setting_name(parse_mechanism(deletion.mechanism)?);
            if accounts.image.settings().get(setting, name).is_none() {
                return Err(not_found());
            }
            Ok(SettingChange::new(setting, name, None))
        }
        Alteration::Upsert(upsertion) => {
            let credential = parse_credential(upsertion)?;
            Ok(SettingChange::new(setting_name(credential.hash), name, Some(credential.encode())))
        }
        Alteration::Duplicate => Err(duplicate()),
    }
}

fn parse_credential(upsertion: &ScramCredentialUpsertion) -> Result<Credential> {
    let hash = parse_mechanism(upsertion.mechanism)?;
    let iterations = u32::try_from(upsertion.iterations).unwrap_or(0);
    if !ITERATIONS.contains(&iterations) {
        return Err(unacceptable(&format!("iterations must be from {} to {}", ITERATIONS.start(), ITERATIONS.end())));
    }
    if !(1..=MAX_SALT_BYTES).contains(&upsertion.salt.len()) {
        return Err(unacceptable(&format!("the salt must have 1 to {MAX_SALT_BYTES} bytes")));
    }
    if upsertion.salted_password.len() != hash.output_bytes() {
        return Err(unacceptable(&format!("the salted password must have {} bytes", hash.output_bytes())));
    }
    Ok(Credential::new(hash, iterations, upsertion.salt.to_vec(), &upsertion.salted_password))
}

fn parse_mechanism(code: i8) -> Result<ScramHash> {
    ScramHash::ALL.into_iter().find(|hash| *hash as i8 == code).ok_or(codes::UNSUPPORTED_SASL_MECHANISM)
}

fn unacceptable(reason: &str) -> Error {
    codes::with_message(&codes::UNACCEPTABLE_CREDENTIAL, reason)
}

fn not_found() -> Error {
    codes::with_message(&codes::RESOURCE_NOT_FOUND, "the credential does not exist")
}

fn duplicate() -> Error {
    codes::with_message(&codes::DUPLICATE_RESOURCE, "a request may name a user only once")
}
