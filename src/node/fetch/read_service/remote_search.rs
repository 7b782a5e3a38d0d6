//! Extends timestamp lookups to the records that are only in the object store.

use super::{OffsetSpec, PartitionQuery, ReadService};
use crate::error::Result;
use crate::partition::{OffsetAndTimestamp, Partition};
use crate::runtime::executor::{BoxFuture, join_all};
use crate::types::Offset;

/// A search of one partition's remote records.
pub(crate) type RemoteSearch = BoxFuture<'static, Result<Option<OffsetAndTimestamp>>>;

impl ReadService {
    /// Searches the object store for each query whose local lookup has succeeded, and returns the updated `results`.
    /// The searches run concurrently, and occupy no thread while they wait.
    ///
    /// If a search finds a record, that record replaces the local result. A lookup asks for the first record that
    /// matches, and the records that are only in the object store precede all local ones.
    ///
    /// - `T` is what a query asks for, such as a timestamp. `R` is the answer, such as an offset.
    /// - `results` has the result of the local lookup for each of `queries`, in the same order.
    /// - `start_search` gets a query's partition, its `T` and its local answer. It returns `None` if the query needs no
    ///   search.
    /// - `to_result` converts the record that a search has found to an answer.
    pub(crate) async fn search_remote<T: Copy + Sync, R: Send>(
        &self,
        queries: &[PartitionQuery<T>],
        mut results: Vec<Result<R>>,
        start_search: impl Fn(Partition, T, &R) -> Option<RemoteSearch> + Send,
        to_result: fn(OffsetAndTimestamp) -> R,
    ) -> Vec<Result<R>> {
        let mut searches = Vec::new();
        let mut searched_results = Vec::new();
        for (query, result) in queries.iter().zip(&mut results) {
            let Ok(local) = result else { continue };
            match query.replica(&self.topics) {
                Ok(replica) => {
                    if let Some(search) = start_search(replica.partition().clone(), query.spec, local) {
                        searches.push(search);
                        searched_results.push((query, result));
                    }
                }
                Err(error) => *result = Err(error),
            }
        }
        let outcomes = join_all(searches).await;
        for ((query, result), outcome) in searched_results.into_iter().zip(outcomes) {
            match outcome {
                Ok(Some(found)) => *result = Ok(to_result(found)),
                Ok(None) => {}
                // If the partition has moved meanwhile, the client must ask the new leader.
                Err(error) => *result = Err(query.leader(&self.topics).err().unwrap_or(error)),
            }
        }
        results
    }

    pub(super) async fn search_remote_offsets(
        &self,
        queries: &[PartitionQuery<OffsetSpec>],
        results: Vec<Result<Offset>>,
    ) -> Vec<Result<Offset>> {
        let start_search = |partition: Partition, spec, _: &Offset| -> Option<RemoteSearch> {
            let OffsetSpec::Time(time) = spec else { return None };
            Some(Box::pin(async move { partition.remote().search(time).await }))
        };
        self.search_remote(queries, results, start_search, |found| found.offset).await
    }
}
