//! Atomics that let the scheduler switch threads before each operation.

use std::sync::atomic as real;
pub use std::sync::atomic::Ordering;

use crate::scheduler::preemption_point;

/// Does nothing, because memory is sequentially consistent.
pub fn fence(_: Ordering) {}

/// Defines the operations that take one value and one ordering.
macro_rules! operations {
    ($type:ty: $($name:ident -> $result:ty),*) => {$(
        #[inline]
        pub fn $name(&self, value: $type, ordering: Ordering) -> $result {
            preemption_point();
            self.0.$name(value, ordering)
        }
    )*};
}

macro_rules! atomic {
    ($name:ident $(<$generic:ident>)?, $type:ty $(, $operation:ident)*) => {
        #[derive(Debug)]
        pub struct $name$(<$generic>)?(real::$name$(<$generic>)?);

        impl$(<$generic>)? Default for $name$(<$generic>)? {
            fn default() -> Self {
                Self(Default::default())
            }
        }

        impl$(<$generic>)? $name$(<$generic>)? {
            #[inline]
            pub fn new(value: $type) -> Self {
                Self(real::$name::new(value))
            }

            #[inline]
            pub fn load(&self, ordering: Ordering) -> $type {
                preemption_point();
                self.0.load(ordering)
            }

            #[inline]
            pub fn compare_exchange(
                &self,
                old: $type,
                new: $type,
                success: Ordering,
                failure: Ordering,
            ) -> Result<$type, $type> {
                preemption_point();
                self.0.compare_exchange(old, new, success, failure)
            }

            #[inline]
            pub fn compare_exchange_weak(
                &self,
                old: $type,
                new: $type,
                success: Ordering,
                failure: Ordering,
            ) -> Result<$type, $type> {
                self.compare_exchange(old, new, success, failure)
            }

            pub fn fetch_update(
                &self,
                success: Ordering,
                failure: Ordering,
                mut update: impl FnMut($type) -> Option<$type>,
            ) -> Result<$type, $type> {
                let mut old = self.load(failure);

                while let Some(new) = update(old) {
                    match self.compare_exchange(old, new, success, failure) {
                        Ok(old) => return Ok(old),
                        Err(current) => old = current,
                    }
                }
                Err(old)
            }

            operations!($type: store -> (), swap -> $type $(, $operation -> $type)*);
        }
    };
}

macro_rules! integer {
    ($name:ident, $type:ty) => {
        atomic!(
            $name, $type, fetch_add, fetch_sub, fetch_and, fetch_or, fetch_min, fetch_max
        );
    };
}

atomic!(AtomicBool, bool, fetch_and, fetch_or);
atomic!(AtomicPtr<T>, *mut T);
integer!(AtomicU8, u8);
integer!(AtomicU32, u32);
integer!(AtomicU64, u64);
integer!(AtomicUsize, usize);
integer!(AtomicIsize, isize);
