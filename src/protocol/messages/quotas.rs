//! The requests that describe and change client quotas (KIP-546).

use std::time::Duration;

use crate::error::Error;
use crate::protocol::structs;

structs! {
    struct DescribeClientQuotasRequest {
        components: Vec<QuotaFilterComponent>,
        strict: bool,
    }

    struct QuotaFilterComponent {
        entity_type: String,
        match_type: i8,
        /// Kafka calls this field `match`.
        match_name: Option<String>,
    }

    struct DescribeClientQuotasResponse {
        throttle_time: Duration,
        error: Option<Error>,
        error_message: Option<String>,
        entries: Option<Vec<DescribedQuotas>>,
    }

    struct DescribedQuotas {
        entity: Vec<QuotaEntityComponent>,
        values: Vec<QuotaValue>,
    }

    struct QuotaEntityComponent {
        entity_type: String,
        /// `None` for the default entity.
        entity_name: Option<String>,
    }

    struct QuotaValue {
        key: String,
        value: f64,
    }

    struct AlterClientQuotasRequest {
        entries: Vec<QuotaAlteration>,
        validate_only: bool,
    }

    struct QuotaAlteration {
        entity: Vec<QuotaEntityComponent>,
        ops: Vec<QuotaOperation>,
    }

    struct QuotaOperation {
        key: String,
        value: f64,
        remove: bool,
    }

    struct AlterClientQuotasResponse {
        throttle_time: Duration,
        entries: Vec<QuotaAlterationResult>,
    }

    struct QuotaAlterationResult {
        error: Option<Error>,
        error_message: Option<String>,
        entity: Vec<QuotaEntityComponent>,
    }
}
