//! Statics and thread-local values. Unlike loom's, they keep their values between executions.

use std::ops::Deref;
use std::thread::AccessError;

use crate::scheduler::{self, THREADS};

#[macro_export]
macro_rules! lazy_static {
    (static ref $name:ident: $type:ty = $value:expr;) => {
        static $name: $crate::Lazy<$type> = {
            std::thread_local! {
                static VALUE: &'static $type = Box::leak(Box::new($value));
            }
            $crate::Lazy(&VALUE)
        };
    };
}

/// A static that explorations on different threads of the system do not share.
pub struct Lazy<T: 'static>(pub &'static std::thread::LocalKey<&'static T>);

impl<T> Deref for Lazy<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.with(|value| *value)
    }
}

#[macro_export]
macro_rules! thread_local {
    ($(#[$attribute:meta])* static $name:ident: $type:ty = $value:expr;) => {
        static $name: $crate::LocalKey<$type> = {
            std::thread_local! {
                static VALUES: [$type; $crate::THREADS] = std::array::from_fn(|_| $value);
            }
            $crate::LocalKey(&VALUES)
        };
    };
}

/// A value for each of the scheduler's threads.
pub struct LocalKey<T: 'static>(pub &'static std::thread::LocalKey<[T; THREADS]>);

impl<T> LocalKey<T> {
    pub fn with<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        self.0.with(|values| read(&values[scheduler::current()]))
    }

    pub fn try_with<R>(&self, read: impl FnOnce(&T) -> R) -> Result<R, AccessError> {
        self.0
            .try_with(|values| read(&values[scheduler::current()]))
    }
}
