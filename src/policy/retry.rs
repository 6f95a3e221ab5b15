//! The policy that decides whether and when a failed record is redelivered.

use std::time::Duration;

/// Decides how often a failed record is delivered and how long each retry is delayed.
///
/// Attempts are numbered from 1 and include the first delivery. A record that fails its last
/// attempt becomes a dead letter.
///
/// [`RetryPolicy::default`] allows 5 attempts, with delays of 100, 200, 400 and 800 ms between them.
/// A group in shared or key order has a [longer default](crate::GroupConfig::retry). No constructor
/// sets a maximum delay or jitter.
///
/// The methods of this type accept any value. Creating a group fails if its policy allows no
/// attempt, or if the multiplier or the jitter is out of range.
///
/// # Crashes
///
/// A crash uses no attempt. On a durable or remote topic, a record that aborts the process is
/// therefore delivered after every start, until its handler rejects that position; see the
/// [durability guide](crate::guides::durability#a-record-that-aborts-the-process).
///
/// # Examples
///
/// ```
/// use ringlog::RetryPolicy;
/// use std::time::Duration;
///
/// let policy = RetryPolicy::exponential(4, Duration::from_secs(1))
///     .multiplier(3.0)
///     .max_delay(Duration::from_secs(5));
///
/// assert_eq!(policy.delay_for(1), Duration::from_secs(1));
/// assert_eq!(policy.delay_for(2), Duration::from_secs(3));
/// assert_eq!(policy.delay_for(3), Duration::from_secs(5));
/// assert!(!policy.should_retry(4));
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[must_use]
pub struct RetryPolicy {
    max_attempts: Option<u32>,
    first_delay: Duration,
    linear: bool,
    multiplier: f64,
    max_delay: Duration,
    jitter: f64,
}

impl RetryPolicy {
    /// The default in shared and key order, whose delays add up to between 55 and 74 minutes.
    pub(crate) const QUEUE_DEFAULT: Self = Self::exponential(20, Duration::from_millis(100))
        .max_delay(Duration::from_secs(600))
        .jitter(0.25);

    /// Creates a policy whose delay starts at `first_delay` and doubles after each attempt.
    pub const fn exponential(max_attempts: u32, first_delay: Duration) -> Self {
        Self::fixed(max_attempts, first_delay).multiplier(2.0)
    }

    /// Creates a policy whose delay starts at `step` and grows by `step` after each attempt.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::RetryPolicy;
    /// # use std::time::Duration;
    /// let policy = RetryPolicy::linear(5, Duration::from_millis(100));
    /// assert_eq!(policy.delay_for(3), Duration::from_millis(300));
    /// ```
    pub const fn linear(max_attempts: u32, step: Duration) -> Self {
        Self {
            linear: true,
            ..Self::fixed(max_attempts, step)
        }
    }

    /// Creates a policy that waits for `delay` before every retry.
    pub const fn fixed(max_attempts: u32, delay: Duration) -> Self {
        Self {
            max_attempts: Some(max_attempts),
            first_delay: delay,
            linear: false,
            multiplier: 1.0,
            max_delay: Duration::MAX,
            jitter: 0.0,
        }
    }

    /// Creates a policy that retries without a delay. `immediate(1)` dead-letters a record the
    /// first time that it fails [on its own](crate::Batch::nack).
    pub const fn immediate(max_attempts: u32) -> Self {
        Self::fixed(max_attempts, Duration::ZERO)
    }

    /// Creates a policy that retries without a delay and without a limit.
    ///
    /// To add a delay, call [`unlimited_attempts`](Self::unlimited_attempts) on another policy.
    pub const fn unlimited() -> Self {
        Self::immediate(1).unlimited_attempts()
    }

    /// Sets the factor by which the delay grows after each attempt.
    ///
    /// The factor must be finite and at least 1. It is initially 2 for an exponential policy and 1
    /// for the others. On a linear policy it applies in addition to the linear growth.
    pub const fn multiplier(self, multiplier: f64) -> Self {
        Self { multiplier, ..self }
    }

    /// Sets an upper bound for every delay, including the first.
    pub const fn max_delay(self, max_delay: Duration) -> Self {
        Self { max_delay, ..self }
    }

    /// Sets the largest fraction, from 0 to 1, by which a delay is randomly shortened.
    ///
    /// Jitter spreads out the retries of records that failed at the same time. With a jitter of
    /// 0.25, a delay of 100 ms lasts between 75 and 100 ms.
    pub const fn jitter(self, jitter: f64) -> Self {
        Self { jitter, ..self }
    }

    /// Removes the limit on attempts and keeps the delays.
    ///
    /// In partition or key order, or on a durable topic, one record that always fails can then fill
    /// the topic and stop every publisher.
    ///
    /// A growing delay then grows without bound unless you set a [`max_delay`](Self::max_delay).
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::RetryPolicy;
    /// # use std::time::Duration;
    /// let policy = RetryPolicy::default().unlimited_attempts().max_delay(Duration::from_secs(30));
    /// assert!(policy.should_retry(1_000));
    /// assert_eq!(policy.delay_for(1_000), Duration::from_secs(30));
    /// ```
    pub const fn unlimited_attempts(self) -> Self {
        Self {
            max_attempts: None,
            ..self
        }
    }

    /// Returns the maximum number of attempts, or `None` if there is no limit.
    pub const fn max_attempts(&self) -> Option<u32> {
        self.max_attempts
    }

    /// Returns whether a record is delivered again after attempt number `attempt` has failed.
    pub const fn should_retry(&self, attempt: u32) -> bool {
        match self.max_attempts {
            Some(max_attempts) => attempt < max_attempts,
            None => true,
        }
    }

    /// Returns the delay after attempt number `attempt` has failed, before jitter is applied.
    ///
    /// The result saturates at [`Duration::MAX`]. Attempt 0 is treated as attempt 1.
    pub fn delay_for(&self, attempt: u32) -> Duration {
        let attempt = attempt.max(1);
        let base = if self.linear {
            self.first_delay.saturating_mul(attempt)
        } else {
            self.first_delay
        };

        scale(base, power(self.multiplier, attempt - 1)).min(self.max_delay)
    }

    /// Returns the delay with jitter applied. `random` must be uniform over all of `u64`.
    pub(crate) fn jittered_delay(&self, attempt: u32, random: u64) -> Duration {
        let delay = self.delay_for(attempt);
        let fraction = random as f64 / u64::MAX as f64;
        delay.saturating_sub(scale(delay, self.jitter * fraction))
    }

    /// Returns the name of the first invalid field and the reason why it is invalid.
    pub(crate) fn validate(&self) -> Result<(), (&'static str, &'static str)> {
        if self.max_attempts == Some(0) {
            return Err(("max_attempts", "must be at least 1"));
        }

        // A range contains no NaN, so these checks reject it too.
        if !(1.0..f64::INFINITY).contains(&self.multiplier) {
            return Err(("multiplier", "must be finite and at least 1"));
        }
        if !(0.0..=1.0).contains(&self.jitter) {
            return Err(("jitter", "must be between 0 and 1"));
        }

        Ok(())
    }
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self::exponential(5, Duration::from_millis(100))
    }
}

/// Exponentiation by squaring. Unlike `f64::powi`, it gives the same result on every platform,
/// which seeded simulations rely on.
fn power(mut base: f64, mut exponent: u32) -> f64 {
    let mut result = 1.0;
    while exponent > 0 {
        if exponent & 1 == 1 {
            result *= base;
        }
        base *= base;
        exponent >>= 1;
    }
    result
}

/// Multiplies `duration` by `factor`, rounding to the nearest nanosecond and saturating.
fn scale(duration: Duration, factor: f64) -> Duration {
    const NANOS_PER_SEC: u128 = 1_000_000_000;

    // An `f64` cannot represent every duration, so avoid the conversion if nothing changes.
    if factor == 1.0 {
        return duration;
    }

    // The cast saturates. It also converts NaN, the product of zero and infinity, to zero.
    let nanos = (duration.as_nanos() as f64 * factor).round() as u128;

    match u64::try_from(nanos / NANOS_PER_SEC) {
        Ok(secs) => Duration::new(secs, (nanos % NANOS_PER_SEC) as u32),
        Err(_) => Duration::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn exponential_doubles_up_to_max_delay() {
        let policy = RetryPolicy::exponential(3, ms(1)).max_delay(ms(50));
        assert_eq!(
            [1, 2, 3, 6, 7, u32::MAX].map(|n| policy.delay_for(n)),
            [1, 2, 4, 32, 50, 50].map(ms)
        );
        assert_eq!(
            [1, 2, 3, 4].map(|n| policy.should_retry(n)),
            [true, true, false, false]
        );
    }

    #[test]
    fn delays_are_exact_and_not_capped() {
        for (policy, expected) in [
            (RetryPolicy::default(), [100, 200, 400, 800]),
            (
                RetryPolicy::exponential(5, ms(5_000)),
                [5_000, 10_000, 20_000, 40_000],
            ),
            (
                RetryPolicy::exponential(5, ms(1_000)).multiplier(1.1),
                [1_000, 1_100, 1_210, 1_331],
            ),
            (RetryPolicy::linear(3, ms(100)), [100, 200, 300, 400]),
            (RetryPolicy::fixed(3, ms(7)), [7; 4]),
            (RetryPolicy::immediate(3), [0; 4]),
            (RetryPolicy::unlimited(), [0; 4]),
        ] {
            assert_eq!(
                [1, 2, 3, 4].map(|n| policy.delay_for(n)),
                expected.map(ms),
                "{policy:?}"
            );
            assert_eq!(policy.validate(), Ok(()));
        }
        assert_eq!(RetryPolicy::default().max_attempts(), Some(5));
        assert_eq!(RetryPolicy::unlimited().max_attempts(), None);
        assert!(RetryPolicy::unlimited().should_retry(u32::MAX));
    }

    #[test]
    fn extreme_delays_saturate() {
        assert_eq!(RetryPolicy::default().delay_for(0), ms(100));
        assert_eq!(RetryPolicy::default().delay_for(100), Duration::MAX);
        assert_eq!(RetryPolicy::default().delay_for(u32::MAX), Duration::MAX);
        assert_eq!(
            RetryPolicy::linear(3, Duration::MAX).delay_for(2),
            Duration::MAX
        );
        assert_eq!(
            RetryPolicy::exponential(3, Duration::ZERO).delay_for(u32::MAX),
            Duration::ZERO
        );
    }

    // There is no jitter unless it is set.
    #[test]
    fn jitter_only_shortens_delay() {
        let delays = |policy: RetryPolicy| {
            [0, 1 << 63, u64::MAX].map(|random| policy.jittered_delay(1, random))
        };
        assert_eq!(delays(RetryPolicy::default()), [100; 3].map(ms));
        assert_eq!(
            delays(RetryPolicy::default().jitter(0.2)),
            [100, 90, 80].map(ms)
        );
        assert_eq!(
            delays(RetryPolicy::default().jitter(1.0)),
            [100, 50, 0].map(ms)
        );
    }

    // A negative delay needs no case, because a `Duration` cannot be negative.
    #[test]
    fn validate_names_invalid_field() {
        let field = |policy: RetryPolicy| policy.validate().unwrap_err().0;
        assert_eq!(field(RetryPolicy::immediate(0)), "max_attempts");
        for multiplier in [0.5, -2.0, f64::INFINITY, f64::NAN] {
            assert_eq!(
                field(RetryPolicy::default().multiplier(multiplier)),
                "multiplier"
            );
        }
        for jitter in [-0.1, 1.1, f64::NAN] {
            assert_eq!(field(RetryPolicy::default().jitter(jitter)), "jitter");
        }
    }
}
