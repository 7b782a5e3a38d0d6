//! Decides what clients may do, from `--admin` and the file of `--grants`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use parking_lot::RwLock;
use taffrail::wire::{Access, Authorizer, Operation, Resource, Users};

use crate::Result;
use crate::arguments::text::{entries, read_text};

/// These topics have the state of all groups and transactions. A grant must therefore name them exactly, and a prefix
/// such as `*` does not cover them.
const INTERNAL_TOPICS: [&str; 2] = ["__consumer_offsets", "__transaction_state"];

const EXPECTED_FIELDS: &str = "expected RIGHTS KIND NAME USER";
pub(super) const QUOTES: [char; 4] = ['"', '\'', '“', '‘'];

/// The server's authorizer.
pub(super) struct Permissions {
    /// The users who may do everything.
    pub(super) admins: Vec<String>,
    /// Without grants, everyone may describe the cluster, and has full access to topics, groups and transactional ids.
    pub(super) grants: Option<Arc<RwLock<Grants>>>,
}

impl Permissions {
    /// Warns about each user with grants who is not in `users`. This is not an error, because users can be created
    /// later.
    pub(super) fn warn_about_unknown_grantees(&self, users: &Users) {
        let Some(grants) = &self.grants else { return };
        for user in grants.read().0.keys() {
            if !users.names().any(|name| name == user) {
                tracing::warn!("the user {user:?} has grants, but is not in the --users file; check the name");
            }
        }
    }
}

impl Authorizer for Permissions {
    fn authorize(&self, access: &Access<'_>) -> bool {
        use Operation::{Create, Describe, DescribeConfigs, IdempotentWrite};
        if self.admins.iter().any(|admin| admin == access.principal) {
            return true;
        }
        if let Some(grants) = &self.grants {
            return grants.read().allows(access);
        }
        matches!(
            (access.resource, access.operation),
            (Resource::Topic(_) | Resource::Group(_) | Resource::TransactionalId(_), _)
                | (Resource::Cluster, Create | Describe | DescribeConfigs | IdempotentWrite)
        )
    }
}

/// The grants of each user.
pub(super) struct Grants(BTreeMap<String, Vec<Grant>>);

impl Grants {
    pub(super) fn load(path: &Path) -> Result<Self> {
        let text = read_text(path)?;
        let mut grants: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (number, line) in entries(&text) {
            let (user, grant) =
                parse_line(line).map_err(|error| format!("line {number} of {}: {error}", path.display()))?;
            grants.entry(user).or_default().push(grant);
        }
        Ok(Self(grants))
    }

    fn allows(&self, access: &Access<'_>) -> bool {
        let Some(grants) = self.0.get(access.principal) else { return false };
        grants.iter().any(|grant| grant.allows(access.operation, access.resource))
    }
}

struct Grant {
    operations: Vec<Operation>,
    kind: Kind,
    names: Names,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Topic,
    Group,
    TransactionalId,
}

enum Names {
    Exact(String),
    Prefix(String),
}

impl Grant {
    fn allows(&self, operation: Operation, resource: Resource<'_>) -> bool {
        match (self.kind, resource) {
            (Kind::Topic, Resource::Topic(name))
            | (Kind::Group, Resource::Group(name))
            | (Kind::TransactionalId, Resource::TransactionalId(name)) => {
                self.operations.contains(&operation) && self.covers(name)
            }
            // A producer asks for its id when it starts, even if its topics do not exist yet.
            (Kind::Topic, Resource::Cluster) => {
                operation == Operation::IdempotentWrite && self.operations.contains(&Operation::Write)
            }
            _ => false,
        }
    }

    fn covers(&self, name: &str) -> bool {
        match &self.names {
            Names::Exact(exact) => name == exact,
            Names::Prefix(_) if self.kind == Kind::Topic && INTERNAL_TOPICS.contains(&name) => false,
            Names::Prefix(prefix) => name.starts_with(prefix),
        }
    }
}

/// Parses `RIGHTS KIND NAME USER`, such as `read,write topic orders-* ann`. The user comes last, because the subject of
/// a certificate can have spaces.
fn parse_line(line: &str) -> Result<(String, Grant)> {
    // Every right includes these two operations.
    let mut operations = vec![Operation::Describe, Operation::DescribeConfigs];
    let (mut word, mut rest) = split_keyword(line)?;
    if parse_right(word).is_none() {
        return Err(format!("expected read, write or manage, but found {word:?}").into());
    }
    while let Some(granted) = parse_right(word) {
        operations.extend(granted);
        (word, rest) = split_keyword(rest)?;
    }
    let kind = match word.to_ascii_lowercase().replace(['-', '_'], "").as_str() {
        "topic" => Kind::Topic,
        "group" => Kind::Group,
        "transactionalid" => Kind::TransactionalId,
        _ => return Err(format!("expected topic, group or transactional-id, or a right, but found {word:?}").into()),
    };
    let (name, user) = rest.split_once(char::is_whitespace).ok_or(EXPECTED_FIELDS)?;
    if user.split_whitespace().any(|word| word.starts_with('#')) {
        return Err("a comment needs a line of its own".into());
    }
    let names = parse_names(name)?;
    Ok((parse_user(user)?, Grant { operations, kind, names }))
}

/// Splits off a right or a kind, which ends at a comma or a space.
fn split_keyword(text: &str) -> Result<(&str, &str)> {
    let is_separator = |character: char| character == ',' || character.is_whitespace();
    let (word, rest) = text.split_once(is_separator).ok_or(EXPECTED_FIELDS)?;
    Ok((word, rest.trim_start_matches(is_separator)))
}

fn parse_right(word: &str) -> Option<&'static [Operation]> {
    use Operation::{Alter, AlterConfigs, Create, Delete, Read, Write};

    match word.to_ascii_lowercase().as_str() {
        "read" => Some(&[Read]),
        "write" => Some(&[Write]),
        "manage" => Some(&[Create, Delete, Alter, AlterConfigs]),
        _ => None,
    }
}

fn parse_names(name: &str) -> Result<Names> {
    if name.starts_with(QUOTES) {
        return Err("write the name without quotes".into());
    }
    if name.contains(',') {
        return Err("a grant can have only one name; write a line for each, or a prefix that ends with *".into());
    }
    match name.split_once('*') {
        None => Ok(Names::Exact(name.to_owned())),
        Some((prefix, "")) => Ok(Names::Prefix(prefix.to_owned())),
        Some(_) => Err("a name can have a * only at its end".into()),
    }
}

/// Parses the name of a user, which may have Kafka's prefix `User:`. Refuses the notations that would match no client.
pub(super) fn parse_user(text: &str) -> Result<String> {
    let user = match text.trim().split_once(':') {
        Some((prefix, user)) if prefix.eq_ignore_ascii_case("User") => user.trim_start(),
        _ => text.trim(),
    };
    // The user of a client certificate is its subject, such as `CN=ann,O=Example`.
    let is_subject = user.contains('=');
    // Within a subject's values, a backslash makes a comma or a semicolon an ordinary character. Ignore those.
    let unescaped = user.replace(r"\,", "").replace(r"\;", "");
    let problem = if user.is_empty() {
        "the name of the user is missing"
    } else if user.starts_with('*') || user.ends_with('*') {
        "there is no wildcard for users; name each of them"
    } else if user.starts_with(QUOTES) {
        "write the user without quotes"
    } else if unescaped.contains(';') || (!is_subject && user.contains(',')) {
        "expected only one user; name each of them separately"
    } else if is_subject && (user.starts_with('/') || unescaped.contains(", ") || user.contains(" = ")) {
        "write a subject as `openssl x509 -noout -subject -nameopt RFC2253` prints it, such as CN=ann,O=Example"
    } else {
        return Ok(user.to_owned());
    };
    Err(problem.into())
}
