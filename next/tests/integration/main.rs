//! Tests of the public API, organized by topic.
