//! The settings of a group that a durable or remote topic keeps across restarts.

use std::time::Duration;

use crate::error::{StorageError, StorageErrorKind};
use crate::policy::{DeliveryOrder, Overflow, RetryPolicy};

/// The settings that a declaration has set explicitly. The fields are part of the file format,
/// and of the layout on a server.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct StoredSettings {
    pub(crate) order: Option<DeliveryOrder>,
    pub(crate) overflow: Option<Overflow>,
    pub(crate) retry: Option<RetryPolicy>,
    pub(crate) lease: Option<Duration>,
    pub(crate) max_in_flight: Option<usize>,
    pub(crate) dead_letter_capacity: Option<usize>,
    pub(crate) max_waiting: Option<usize>,
}

impl StoredSettings {
    /// Returns these settings, and those of `earlier` where these have none.
    pub(crate) fn or(self, earlier: Self) -> Self {
        Self {
            order: self.order.or(earlier.order),
            overflow: self.overflow.or(earlier.overflow),
            retry: self.retry.or(earlier.retry),
            lease: self.lease.or(earlier.lease),
            max_in_flight: self.max_in_flight.or(earlier.max_in_flight),
            dead_letter_capacity: self.dead_letter_capacity.or(earlier.dead_letter_capacity),
            max_waiting: self.max_waiting.or(earlier.max_waiting),
        }
    }

    /// Returns the name of a setting that differs from `earlier`, and that would reorder or drop
    /// records which were published under the earlier one.
    pub(crate) fn risky_change_from(&self, earlier: &Self) -> Option<&'static str> {
        if self.order.unwrap_or_default() != earlier.order.unwrap_or_default() {
            Some("order")
        } else if self.overflow != earlier.overflow {
            Some("overflow")
        } else {
            None
        }
    }

    /// Fails if a group has a backlog, which a [risky change](Self::risky_change_from) of `setting`
    /// would affect.
    pub(crate) fn check_change(
        topic: &str,
        group: &str,
        setting: &str,
        backlog: u64,
    ) -> Result<(), StorageError> {
        if backlog == 0 {
            return Ok(());
        }

        let details = format!(
            "{topic}/{group} has a backlog of {backlog}, and is stored with another `{setting}`; \
             drain it first, or use `GroupConfig::replace_stored_settings`"
        );
        Err(StorageError::new(
            StorageErrorKind::SettingsMismatch,
            details,
        ))
    }
}

/// Where the settings of a stored group have come from.
pub(crate) struct SettingsOrigin {
    pub(crate) declared: StoredSettings,
    /// What was stored when the group was declared.
    pub(crate) inherited: StoredSettings,
}
