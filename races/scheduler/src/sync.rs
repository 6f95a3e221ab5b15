//! A mutex and a condition variable that block only the current coroutine.

pub mod atomic;

pub use std::sync::Arc;

use std::ops::{Deref, DerefMut};
use std::ptr;
use std::sync::{LockResult, TryLockError, TryLockResult, WaitTimeoutResult};
use std::time::Duration;

use crate::scheduler::{block, preemption_point, unblock};

#[derive(Debug, Default)]
pub struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    pub fn lock(&self) -> LockResult<MutexGuard<'_, T>> {
        preemption_point();

        loop {
            match self.lock_if_free() {
                Some(guard) => return Ok(guard),
                None => block(address_of(self)),
            }
        }
    }

    pub fn try_lock(&self) -> TryLockResult<MutexGuard<'_, T>> {
        preemption_point();
        self.lock_if_free().ok_or(TryLockError::WouldBlock)
    }

    fn lock_if_free(&self) -> Option<MutexGuard<'_, T>> {
        let guard = self.0.try_lock().ok()?;
        Some(MutexGuard { mutex: self, guard })
    }
}

#[derive(Debug)]
pub struct MutexGuard<'a, T> {
    mutex: &'a Mutex<T>,
    guard: std::sync::MutexGuard<'a, T>,
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

impl<T> Drop for MutexGuard<'_, T> {
    fn drop(&mut self) {
        unblock(address_of(self.mutex));
    }
}

/// The field gives each condition variable an address of its own.
#[derive(Debug, Default)]
pub struct Condvar(#[expect(dead_code)] u8);

impl Condvar {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn wait<'a, T>(&self, guard: MutexGuard<'a, T>) -> LockResult<MutexGuard<'a, T>> {
        let mutex = guard.mutex;

        drop(guard);
        block(address_of(self));
        mutex.lock()
    }

    /// Only the threads of a pool wait with a timeout, and no race has a pool.
    pub fn wait_timeout<G>(&self, _: G, _: Duration) -> LockResult<(G, WaitTimeoutResult)> {
        panic!("the scheduler has no clock");
    }

    /// Wakes all waiters, which a condition variable may do.
    pub fn notify_one(&self) {
        self.notify_all();
    }

    pub fn notify_all(&self) {
        unblock(address_of(self));
    }
}

fn address_of<T>(value: &T) -> usize {
    ptr::from_ref(value).addr()
}
