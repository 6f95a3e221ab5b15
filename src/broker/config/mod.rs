//! The settings of brokers, topics, groups and members.

mod broker;
mod checks;
mod group;
mod member;
mod topic;

pub use broker::BrokerConfig;
pub(super) use checks::validate_name;
pub use group::GroupConfig;
pub use member::MemberConfig;
pub use topic::TopicConfig;
