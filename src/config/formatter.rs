//! Showing the values of a topic without knowing their type.

use std::any::Any;
use std::io::Write;
use std::sync::Arc;

use serde::Serialize;

use super::router::{KeyFunctions, key_name};
use crate::ring::Reader;
use crate::sync::unwind::{self, ContainedArc};

/// The result of a user's formatter. It borrows nothing, so it can be converted after the record has
/// been released.
pub(crate) enum Formatted {
    Value(Box<WriteJson>),
    /// The reason why there is no value.
    Unavailable(String),
}

/// Runs the user's `Serialize`, which may panic.
type WriteJson = dyn FnOnce(&mut dyn Write) -> serde_json::Result<()>;

impl Formatted {
    pub(super) fn new(value: impl Serialize + 'static) -> Self {
        Self::Value(Box::new(move |text| serde_json::to_writer(text, &value)))
    }
}

pub(crate) type Formatter<T> = dyn Fn(&T) -> Formatted + Send + Sync;

/// A topic's formatter and key function. The methods run user code, and contain its panics.
pub(crate) trait Presenter: Send + Sync {
    fn has_formatter(&self) -> bool;

    fn has_keys(&self) -> bool;

    /// Formats a value of the topic's type.
    fn format(&self, value: &dyn Any) -> Formatted;

    /// Formats a record that `reader` has borrowed.
    fn format_record(&self, reader: &Reader, offset: u64) -> Formatted;

    fn key(&self, value: &dyn Any) -> Option<String>;

    /// Returns the key of a record that `reader` has borrowed.
    fn key_of_record(&self, reader: &Reader, offset: u64) -> Option<String>;
}

pub(crate) fn presenter<T: 'static>(
    formatter: Option<ContainedArc<Formatter<T>>>,
    keys: Option<ContainedArc<KeyFunctions<T>>>,
) -> Arc<dyn Presenter> {
    Arc::new(TypedPresenter { formatter, keys })
}

struct TypedPresenter<T> {
    formatter: Option<ContainedArc<Formatter<T>>>,
    keys: Option<ContainedArc<KeyFunctions<T>>>,
}

impl<T: 'static> Presenter for TypedPresenter<T> {
    fn has_formatter(&self) -> bool {
        self.formatter.is_some()
    }

    fn has_keys(&self) -> bool {
        self.keys.is_some()
    }

    fn format(&self, value: &dyn Any) -> Formatted {
        let Some(formatter) = &self.formatter else {
            let reason = "the topic has no formatter; see `TopicConfig::format_with`";
            return Formatted::Unavailable(reason.into());
        };
        let value = value.downcast_ref().expect("the topic has this type");

        unwind::contain_with_message(|| formatter(value))
            .unwrap_or_else(|message| Formatted::Unavailable(describe_panic(&message)))
    }

    fn format_record(&self, reader: &Reader, offset: u64) -> Formatted {
        let records = reader.records::<T>().expect("the record is borrowed");
        let (value, _) = records.get(offset).expect("the record is borrowed");

        self.format(value)
    }

    fn key(&self, value: &dyn Any) -> Option<String> {
        key_name(self.keys.as_ref()?, value.downcast_ref()?)
    }

    fn key_of_record(&self, reader: &Reader, offset: u64) -> Option<String> {
        let records = reader.records::<T>().expect("the record is borrowed");
        let (value, _) = records.get(offset).expect("the record is borrowed");

        self.key(value)
    }
}

pub(crate) fn describe_panic(message: &str) -> String {
    format!("the formatter has panicked: {message}")
}
