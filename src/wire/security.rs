//! The traits through which the application authenticates clients and authorizes their requests.

/// Checks the credentials that clients send with SASL/PLAIN (RFC 4616), for example against a directory service.
/// For SCRAM, see [`Users`](super::Users).
///
/// It is implemented for closures. PLAIN sends the password as it is, so use TLS on any network other than loopback.
pub trait Authenticator: Send + Sync + 'static {
    /// Returns `true` if the password is correct. The user name then becomes the connection's
    /// [principal](Access::principal).
    ///
    /// This runs on the thread that polls the connection. Compare secrets in constant time.
    fn authenticate(&self, user: &str, password: &str) -> bool;
}

impl<F: Fn(&str, &str) -> bool + Send + Sync + 'static> Authenticator for F {
    fn authenticate(&self, user: &str, password: &str) -> bool {
        self(user, password)
    }
}

/// Decides what clients may do. It is implemented for closures.
///
/// It is asked about each resource in every request, with the operation that Kafka's ACLs require. Only the requests
/// that negotiate versions, authenticate or list the nodes succeed without permission. Unlike in Kafka's ACLs, no
/// operation implies another, so clients that read or write a resource also need [`Operation::Describe`].
///
/// ```
/// use taffrail::wire::{Access, Operation, Resource};
///
/// fn authorize(access: &Access<'_>) -> bool {
///     match (access.operation, access.resource) {
///         (Operation::Describe | Operation::Read, Resource::Topic("orders") | Resource::Group(_)) => true,
///         _ => access.principal == "admin",
///     }
/// }
/// # fn check(_: impl taffrail::wire::Authorizer) {}
/// # check(authorize);
/// ```
pub trait Authorizer: Send + Sync + 'static {
    /// Returns `true` to allow the access. This runs on the thread that polls the connection, and should be fast.
    fn authorize(&self, access: &Access<'_>) -> bool;
}

impl<F: Fn(&Access<'_>) -> bool + Send + Sync + 'static> Authorizer for F {
    fn authorize(&self, access: &Access<'_>) -> bool {
        self(access)
    }
}

/// A client's attempt to use a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Access<'a> {
    /// The user who has logged in. On a server without passwords, it is `ANONYMOUS` unless the application has
    /// [set it](super::Connection::set_principal).
    pub principal: &'a str,
    /// The host that was passed to [`Server::accept`](super::Server::accept).
    pub host: &'a str,
    /// The requested operation.
    pub operation: Operation,
    /// The resource, which may not exist.
    pub resource: Resource<'a>,
}

/// An operation of Kafka's ACLs. The discriminants are Kafka's codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Operation {
    /// Fetch from a topic, join a group, or commit offsets.
    Read = 3,
    /// Produce to a topic, or use a transactional id.
    Write = 4,
    /// Create a topic. Permission on the cluster covers all topics.
    Create = 5,
    /// Delete a topic, its records, a group or its offsets.
    Delete = 6,
    /// Add partitions to a topic, or change the cluster's leaders, replicas, voters or nodes. On the cluster, it also
    /// allows aborting any transaction, and creating, changing and deleting users.
    Alter = 7,
    /// Read metadata and offsets, or find a coordinator.
    Describe = 8,
    /// Act as another broker. This only allows aborting any transaction, and sending `AddPartitionsToTxn` as
    /// brokers do.
    ClusterAction = 9,
    /// Read the settings of a topic or the cluster.
    DescribeConfigs = 10,
    /// Change the settings of a topic. On the cluster, change quotas and replication throttles.
    AlterConfigs = 11,
    /// Get a producer id from the cluster. Permission to write to any topic is sufficient too.
    IdempotentWrite = 12,
}

/// A resource of Kafka's ACLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Resource<'a> {
    /// A topic, by name.
    Topic(&'a str),
    /// A consumer group, by id.
    Group(&'a str),
    /// A transactional id.
    TransactionalId(&'a str),
    /// The log or cluster as a whole.
    Cluster,
}

impl Resource<'_> {
    /// Returns the operations that apply to this kind of resource.
    pub(super) const fn operations(self) -> &'static [Operation] {
        use Operation::{Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs, IdempotentWrite, Read, Write};
        match self {
            Self::Topic(_) => &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs],
            Self::Group(_) => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Self::TransactionalId(_) => &[Write, Describe],
            Self::Cluster => {
                &[Create, Alter, Describe, Operation::ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite]
            }
        }
    }
}
