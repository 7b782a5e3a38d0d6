//! Handles `DescribeClientQuotas` and `AlterClientQuotas` (KIP-546).

use std::num::NonZeroU64;

use super::latest_image;
use crate::error::{Error, Result};
use crate::metadata::state_machine::SettingChange;
use crate::protocol::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest, DescribeClientQuotasResponse,
    DescribedQuotas, QuotaAlteration, QuotaAlterationResult, QuotaEntityComponent, QuotaFilterComponent,
    QuotaOperation, QuotaValue,
};
use crate::util::collections::{SortedMap, SortedSet};
use crate::wire::context::RequestContext;
use crate::wire::context::quotas::{Entity, QuotaType, Selector};
use crate::wire::security::{Operation, Resource};
use crate::wire::{admin, codes};

// Entity types.
const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const IP: &str = "ip";

// The match types of a filter.
const MATCH_EXACT: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;

pub(in crate::wire) async fn describe(
    context: RequestContext,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let described = describe_matching(&context, &request).await;
    let (error, error_message) = codes::fields(&described);
    DescribeClientQuotasResponse { error, error_message, entries: described.ok(), ..Default::default() }
}

async fn describe_matching(
    context: &RequestContext,
    filter: &DescribeClientQuotasRequest,
) -> Result<Vec<DescribedQuotas>> {
    context.authorize(Operation::DescribeConfigs, Resource::Cluster)?;
    check_filter(&filter.components)?;
    let image = latest_image(context).await?;
    let mut quotas: SortedMap<Entity<'_>, Vec<QuotaValue>> = SortedMap::new();
    for name in QuotaType::ALL.map(QuotaType::setting) {
        for (entity, value) in image.settings().entities(name) {
            if let Some(entity) = Entity::decode(entity)
                && let Ok(value) = value.parse()
            {
                quotas.entry(entity).or_default().push(QuotaValue { key: name.0.to_owned(), value });
            }
        }
    }
    let mut entries = Vec::new();
    for (entity, values) in quotas {
        let entity = to_components(entity);
        let has_other_components = entity.len() > filter.components.len();
        if filter.strict && has_other_components {
            continue;
        }
        if filter.components.iter().all(|wanted| has_component(&entity, wanted)) {
            entries.push(DescribedQuotas { entity, values });
        }
    }
    Ok(entries)
}

fn check_filter(components: &[QuotaFilterComponent]) -> Result<()> {
    let duplicates = admin::duplicates(components.iter().map(|component| &component.entity_type));
    for QuotaFilterComponent { entity_type, match_type, match_name } in components {
        admin::reject_duplicate(&duplicates, &entity_type)?;
        if ![USER, CLIENT_ID, IP].contains(&entity_type.as_str()) {
            return Err(codes::with_message(&codes::UNSUPPORTED_VERSION, "unknown entity type"));
        }
        if !matches!((*match_type, match_name), (MATCH_EXACT, Some(_)) | (MATCH_DEFAULT | MATCH_ANY, None)) {
            return Err(Error::invalid_request(
                "a filter needs a known match type, and a name only for an exact match",
            ));
        }
    }
    Ok(())
}

fn has_component(entity: &[QuotaEntityComponent], wanted: &QuotaFilterComponent) -> bool {
    let Some(component) = entity.iter().find(|component| component.entity_type == wanted.entity_type) else {
        return false;
    };
    wanted.match_type == MATCH_ANY || component.entity_name == wanted.match_name
}

pub(in crate::wire) async fn alter(
    context: RequestContext,
    request: AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    let duplicates = admin::duplicates(request.entries.iter().filter_map(|entry| to_entity(&entry.entity).ok()));
    let entries = admin::concurrently(&context, &request.entries, |entry| async {
        let altered = alter_entity(&context, entry, &duplicates, request.validate_only).await;
        let (error, error_message) = codes::fields(&altered);
        QuotaAlterationResult { error, error_message, entity: entry.entity.clone() }
    });
    AlterClientQuotasResponse { entries: entries.await, ..Default::default() }
}

async fn alter_entity(
    context: &RequestContext,
    entry: &QuotaAlteration,
    duplicates: &SortedSet<Entity<'_>>,
    validate_only: bool,
) -> Result<()> {
    context.authorize(Operation::AlterConfigs, Resource::Cluster)?;
    let entity = to_entity(&entry.entity)?;
    admin::reject_duplicate(duplicates, &entity)?;
    let duplicate_keys = admin::duplicates(entry.ops.iter().map(|operation| &operation.key));
    let mut changes = Vec::new();
    for operation in &entry.ops {
        admin::reject_duplicate(&duplicate_keys, &&operation.key)?;
        changes.push(to_change(entity, operation)?);
    }
    admin::change_settings(context, changes, validate_only).await
}

fn to_change(entity: Entity<'_>, operation: &QuotaOperation) -> Result<SettingChange> {
    let names = QuotaType::ALL.map(QuotaType::setting);
    let Some(name) = names.into_iter().find(|name| name.0 == operation.key) else {
        return Err(Error::invalid_request("only the quotas producer_byte_rate and consumer_byte_rate are supported"));
    };
    if operation.remove {
        return Ok(SettingChange::new(name, &entity.encode(), None));
    }
    // The value is an `f64`. A whole number is formatted without a fraction or an exponent, so only such a number
    // parses as an integer.
    let rate = operation.value.to_string();
    if rate.parse::<NonZeroU64>().is_err() {
        return Err(Error::invalid_request(format!("{} must be a positive 64-bit integer", name.0)));
    }
    Ok(SettingChange::new(name, &entity.encode(), Some(rate)))
}

fn to_entity(components: &[QuotaEntityComponent]) -> Result<Entity<'_>> {
    let invalid = || Error::invalid_request("a quota must be for one user, one client id, or one of each");
    if components.is_empty() {
        return Err(invalid());
    }
    let mut entity = Entity { user: Selector::Absent, client_id: Selector::Absent };
    for component in components {
        let selector = match &component.entity_name {
            Some(name) => Selector::Named(name),
            None => Selector::Default,
        };
        match component.entity_type.as_str() {
            USER if entity.user == Selector::Absent => entity.user = selector,
            CLIENT_ID if entity.client_id == Selector::Absent => entity.client_id = selector,
            _ => return Err(invalid()),
        }
    }
    Ok(entity)
}

fn to_components(entity: Entity<'_>) -> Vec<QuotaEntityComponent> {
    let mut components = Vec::new();
    for (entity_type, selector) in [(USER, entity.user), (CLIENT_ID, entity.client_id)] {
        let entity_name = match selector {
            Selector::Named(name) => Some(name.to_owned()),
            Selector::Default => None,
            Selector::Absent => continue,
        };
        components.push(QuotaEntityComponent { entity_type: entity_type.to_owned(), entity_name });
    }
    components
}
