//! Decides what clients may do, from `--admin` and the file of `--grants`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use parking_lot::RwLock;
use taffrail::wire::{Access, Authorizer, Operation, Resource};

use crate::Result;
use crate::directory::read;

/// These have the state of all groups and transactions, so no prefix matches them.
const INTERNAL_TOPICS: [&str; 2] = ["__consumer_offsets", "__transaction_state"];

/// The server's authorizer.
pub(super) struct Permissions {
    /// The users who may do everything.
    pub(super) admins: Vec<String>,
    /// Without grants, everyone may describe the cluster, and has full access to topics, groups and transactional ids.
    pub(super) grants: Option<Arc<RwLock<Grants>>>,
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
        let text = String::from_utf8(read(path)?).map_err(|_| format!("{} is not UTF-8 text", path.display()))?;
        let mut grants: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (number, line) in (1_u64..).zip(text.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (user, grant) =
                parse_line(line).map_err(|error| format!("line {number} of {}: {error}", path.display()))?;
            grants.entry(user.to_owned()).or_default().push(grant);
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

/// Parses `RIGHTS KIND NAME USER`. The user comes last, because the subject of a certificate can have spaces.
fn parse_line(line: &str) -> Result<(&str, Grant)> {
    use Operation::{Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs, Read, Write};

    let (rights, rest) = split_word(line)?;
    let (kind, rest) = split_word(rest)?;
    let (name, user) = split_word(rest)?;
    if user.split_whitespace().any(|word| word.starts_with('#')) {
        return Err("a comment needs a line of its own".into());
    }
    let mut operations = vec![Describe, DescribeConfigs];
    for right in rights.split(',') {
        match right {
            "read" => operations.push(Read),
            "write" => operations.push(Write),
            "manage" => operations.extend([Create, Delete, Alter, AlterConfigs]),
            _ => return Err(format!("expected read, write or manage, but found {right:?}").into()),
        }
    }
    let kind = match kind {
        "topic" => Kind::Topic,
        "group" => Kind::Group,
        "transactional-id" => Kind::TransactionalId,
        _ => return Err(format!("expected topic, group or transactional-id, but found {kind:?}").into()),
    };
    let names = match name.split_once('*') {
        None => Names::Exact(name.to_owned()),
        Some((prefix, "")) => Names::Prefix(prefix.to_owned()),
        Some(_) => return Err("a name can have a * only at its end".into()),
    };
    Ok((user, Grant { operations, kind, names }))
}

fn split_word(text: &str) -> Result<(&str, &str)> {
    let (word, rest) = text.split_once(char::is_whitespace).ok_or("expected RIGHTS KIND NAME USER")?;
    Ok((word, rest.trim_start()))
}
