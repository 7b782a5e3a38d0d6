//! [`ClusterIdentity`], by which nodes recognize those of other clusters.

use crate::ids::MetadataLogId;

/// The cluster that a node belongs to. A node of any other cluster is *foreign*.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterIdentity {
    /// The configured id, which several clusters may share.
    pub(crate) cluster_id: String,
    /// The random id of the cluster's metadata log, or `None` until the node has joined.
    pub(crate) log_id: Option<MetadataLogId>,
}

impl ClusterIdentity {
    /// Returns `true` if `other` is known to be another cluster.
    pub(crate) fn is_foreign(&self, other: &Self) -> bool {
        let have_both_joined = self.log_id.is_some() && other.log_id.is_some();
        self.cluster_id != other.cluster_id || (have_both_joined && self.log_id != other.log_id)
    }

    /// Returns `true` if `other` is another cluster with the same cluster id.
    pub(crate) fn is_rival(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id && self.is_foreign(other)
    }
}
