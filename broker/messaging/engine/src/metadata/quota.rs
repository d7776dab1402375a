//! Backlog quotas by their kind.

use vela_config::QuotaPolicy;
use vela_metadata::policy::{AppliedPolicies, BacklogQuota, EnforcedPolicyValues};

use crate::admin::BacklogQuotaKind;

/// One backlog quota.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct BacklogQuotaLimit {
    /// Bytes or seconds; `None` = no limit.
    pub limit: Option<u64>,
    /// The action to take when the limit is reached.
    pub policy: QuotaPolicy,
}

/// The backlog quotas of a topic, a namespace or the broker. The size quota and the age quota are
/// inherited independently.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct BacklogQuotaLimits {
    size: Option<BacklogQuotaLimit>,
    age: Option<BacklogQuotaLimit>,
}

impl BacklogQuotaLimits {
    fn new(size: Option<BacklogQuota>, age: Option<BacklogQuota>) -> BacklogQuotaLimits {
        let quota = |limit, policy| BacklogQuotaLimit { limit, policy };
        BacklogQuotaLimits {
            size: size.map(|it| quota(it.bytes, it.policy)),
            age: age.map(|it| quota(it.seconds, it.policy)),
        }
    }

    /// Returns the effective backlog quotas of the applied policies.
    pub fn of(policies: &AppliedPolicies) -> BacklogQuotaLimits {
        BacklogQuotaLimits::new(Some(policies.size_quota), Some(policies.age_quota))
    }

    /// Returns the backlog quotas that a namespace or a topic sets itself.
    pub fn set_by(set: &EnforcedPolicyValues) -> BacklogQuotaLimits {
        BacklogQuotaLimits::new(set.size_quota, set.age_quota)
    }

    /// Returns the size quota or the age quota; `None` if it is inherited.
    pub fn get(&self, kind: BacklogQuotaKind) -> Option<BacklogQuotaLimit> {
        match kind {
            BacklogQuotaKind::Size => self.size,
            BacklogQuotaKind::Age => self.age,
        }
    }

    /// Returns the limit of the size quota in bytes, or of the age quota in seconds.
    pub fn limit(&self, kind: BacklogQuotaKind) -> Option<u64> {
        self.get(kind)?.limit
    }

    /// Returns the limit of a quota that evicts, in bytes or seconds.
    pub(crate) fn evicts_at(&self, kind: BacklogQuotaKind) -> Option<u64> {
        self.get(kind)
            .filter(|it| it.policy == QuotaPolicy::Evict)?
            .limit
    }

    /// Whether either quota has a limit.
    pub fn is_limited(&self) -> bool {
        BacklogQuotaKind::ALL
            .iter()
            .any(|kind| self.limit(*kind).is_some())
    }
}
