//! A list that stays empty without the `tracing` feature.

use std::marker::PhantomData;

/// Carries the data for events out of a critical section.
#[derive(Clone, Debug)]
pub(crate) struct List<T>(#[cfg(feature = "tracing")] Vec<T>, PhantomData<T>);

impl<T> Default for List<T> {
    fn default() -> Self {
        Self(
            #[cfg(feature = "tracing")]
            Vec::new(),
            PhantomData,
        )
    }
}

impl<T> List<T> {
    #[inline]
    pub(crate) fn push_with(&mut self, item: impl FnOnce() -> T) {
        #[cfg(feature = "tracing")]
        self.0.push(item());
    }

    #[inline]
    pub(crate) fn for_each(self, report: impl FnMut(T)) {
        #[cfg(feature = "tracing")]
        self.0.into_iter().for_each(report);
    }
}
