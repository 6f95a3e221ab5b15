//! Guides that are organized by task. The [concepts] define their terms, and the
//! [reference](mod@reference) pages have the exact rules.
//!
//! These modules contain only documentation, and do not exist in a build of the crate.
//!
//! # Benchmarks
//!
//! The measured figures are in the file `docs/benchmarks.md`, which is part of both the repository
//! and the published package.

// Each page is a file in `docs/guides` or `docs/reference`, which a repository viewer shows too. It
// ends with link definitions for that viewer. `links.md` defines the same labels for rustdoc, and
// comes first because the first definition of a label wins.
//
// A page is always documented, but its examples are tested only with the features that they need.

// Without these features, some items that the pages link to do not exist, and rustdoc can find a
// private field of the same name instead.
#![cfg_attr(
    not(all(
        feature = "admin",
        feature = "durable",
        feature = "jetstream",
        feature = "metrics",
        feature = "testing",
        feature = "tracing"
    )),
    allow(rustdoc::broken_intra_doc_links, rustdoc::private_intra_doc_links)
)]

#[doc = include_str!("links.md")]
#[cfg_attr(
    any(not(doctest), feature = "async"),
    doc = include_str!("../../docs/guides/async.md")
)]
pub mod async_code {}

#[doc = include_str!("links.md")]
#[doc = include_str!("../../docs/guides/backends.md")]
pub mod backends {}

#[doc = include_str!("links.md")]
#[doc = include_str!("../../docs/guides/concepts.md")]
pub mod concepts {}

#[doc = include_str!("links.md")]
#[cfg_attr(
    any(not(doctest), feature = "durable"),
    doc = include_str!("../../docs/guides/durability.md")
)]
pub mod durability {}

#[doc = include_str!("links.md")]
#[doc = include_str!("../../docs/guides/event-bus.md")]
pub mod event_bus {}

#[doc = include_str!("links.md")]
#[cfg_attr(
    any(not(doctest), all(feature = "async", feature = "durable")),
    doc = include_str!("../../docs/guides/job-queue.md")
)]
pub mod job_queue {}

#[doc = include_str!("links.md")]
#[doc = include_str!("../../docs/guides/latency.md")]
pub mod latency {}

#[doc = include_str!("links.md")]
#[doc = include_str!("../../docs/guides/migrating-from-tokio.md")]
pub mod migrating_from_tokio {}

#[doc = include_str!("links.md")]
#[doc = include_str!("../../docs/guides/more-cores.md")]
pub mod more_cores {}

#[doc = include_str!("links.md")]
#[cfg_attr(
    any(not(doctest), feature = "metrics"),
    doc = include_str!("../../docs/guides/operating.md")
)]
pub mod operating {}

#[doc = include_str!("links.md")]
#[doc = include_str!("../../docs/guides/pipeline.md")]
pub mod pipeline {}

#[doc = include_str!("links.md")]
#[cfg_attr(
    any(not(doctest), feature = "tokio"),
    doc = include_str!("../../docs/guides/recipes.md")
)]
pub mod recipes {}

/// The rules, defaults and rare cases that the guides leave out.
pub mod reference {
    #[doc = include_str!("links.md")]
    #[doc = include_str!("../../docs/reference/limits.md")]
    pub mod limits {}

    #[doc = include_str!("links.md")]
    #[doc = include_str!("../../docs/reference/monitoring.md")]
    pub mod monitoring {}

    #[doc = include_str!("links.md")]
    #[doc = include_str!("../../docs/reference/nats.md")]
    pub mod nats {}

    #[doc = include_str!("links.md")]
    #[doc = include_str!("../../docs/reference/shutdown.md")]
    pub mod shutdown {}
}

#[doc = include_str!("links.md")]
#[cfg_attr(
    any(not(doctest), feature = "jetstream"),
    doc = include_str!("../../docs/guides/scaling-out.md")
)]
pub mod scaling_out {}
