//! Following the pages of the API's lists.

use std::collections::BTreeMap;
use std::str::FromStr;

use ringlog::admin::{Admin, GroupDescription, Overview, TopicDescription};
use ringlog_console::protocol::{GetGroup, GetOverview, GetTopic};

use super::group_name::GroupName;
use crate::error::Result;
use crate::output::Output;
use crate::target::Target;

pub(super) const PAGE: usize = Admin::MAX_PAGE;
pub(super) const PAYLOAD_PAGE: usize = Admin::MAX_PAYLOADS;

/// The most times that the overview's pages are read, in search of items that moved between them.
const MAX_PASSES: usize = 5;

/// The most items that a list shows.
#[derive(Clone, Copy)]
pub(super) struct Limit(pub(super) usize);

impl FromStr for Limit {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        match text.parse() {
            Ok(limit @ 1..) => Ok(Self(limit)),
            _ if text == "all" => Ok(Self(usize::MAX)),
            _ => Err("expected a number above 0, or `all`"),
        }
    }
}

impl Limit {
    /// Shows the start of a complete list.
    pub(super) fn show<T>(self, items: &[T], out: &Output, show: impl FnOnce(&[T])) {
        show(&items[..items.len().min(self.0)]);

        if items.len() > self.0 {
            self.note_cut(out);
        }
    }

    /// Shows a list that may not fit in memory, one page at a time. Returns the number of items.
    ///
    /// `read` gets the last item of the previous page, and the number of items to return.
    pub(super) fn show_pages<T>(
        self,
        out: &Output,
        mut read: impl FnMut(Option<&T>, usize) -> Result<Vec<T>>,
        mut show: impl FnMut(&[T]),
    ) -> Result<usize> {
        let mut shown = 0;
        let mut last = None;

        while shown < self.0 && !out.is_closed() {
            let wanted = PAGE.min(self.0 - shown);
            let mut page = read(last.as_ref(), wanted)?;

            if !page.is_empty() {
                show(&page);
            }
            shown += page.len();

            if page.len() < wanted {
                return Ok(shown);
            }
            last = page.pop();
        }

        if !read(last.as_ref(), 1)?.is_empty() {
            self.note_cut(out);
        }
        Ok(shown)
    }

    fn note_cut(self, out: &Output) {
        let limit = self.0;

        out.note(&format!(
            "The output is limited to {limit}. Pass --limit all for the rest."
        ));
    }
}

/// Returns the overview of all topics, or of one, with the time of its first page.
pub(super) fn overview(target: &Target, topic: Option<&str>) -> Result<Overview> {
    let read = |skip| {
        target.call(&GetOverview {
            search: topic.unwrap_or_default().into(),
            skip,
            limit: PAGE,
        })
    };

    let mut page = read(0)?;
    let mut overview = page.overview.clone();
    let mut topics = BTreeMap::new();
    let mut groups = BTreeMap::new();

    // The pages are ordered by health, so a group can move to one that has already been read.
    let page_count = page.total_groups.max(page.total_topics).div_ceil(PAGE);
    for index in 1.. {
        for topic in page.overview.topics {
            topics.insert(topic.name.clone(), topic);
        }
        for group in page.overview.groups {
            groups.insert((group.topic.clone(), group.name.clone()), group);
        }

        let is_complete = topics.len() >= page.total_topics && groups.len() >= page.total_groups;
        if is_complete || index >= page_count * MAX_PASSES {
            break;
        }

        // After the last page, this starts again with the first.
        let next_page = index % page_count;
        page = read(next_page * PAGE)?;
    }

    // The search also finds the names that only contain the topic's.
    let is_selected = |name: &str| topic.is_none_or(|topic| topic == name);
    topics.retain(|name, _| is_selected(name));
    groups.retain(|(name, _), _| is_selected(name));

    overview.topics = topics.into_values().collect();
    overview.groups = groups.into_values().collect();
    overview.groups.sort_by_key(|group| group.health);
    Ok(overview)
}

/// Returns a topic with all of its partitions.
pub(super) fn topic(target: &Target, name: &str) -> Result<TopicDescription> {
    let read = |skip| {
        target.call(&GetTopic {
            topic: name.into(),
            skip,
            limit: PAGE,
        })
    };

    let mut topic = read(0)?;
    for skip in (PAGE..topic.summary.partitions as usize).step_by(PAGE) {
        topic.partitions.extend(read(skip)?.partitions);
    }
    Ok(topic)
}

/// Returns a group with all of its members, and its partitions in index order.
pub(super) fn group(target: &Target, name: &GroupName) -> Result<GroupDescription> {
    let read = |skip| {
        target.call(&GetGroup {
            topic: name.topic.clone(),
            group: name.group.clone(),
            skip,
            limit: PAGE,
        })
    };

    let first = read(0)?;
    let mut group = first.group;

    let len = first.total_partitions.max(group.summary.members as usize);
    for skip in (PAGE..len).step_by(PAGE) {
        let page = read(skip)?.group;
        group.partitions.extend(page.partitions);
        group.members.extend(page.members);
    }

    group.partitions.sort_by_key(|it| it.partition);
    group.partitions.dedup_by_key(|it| it.partition);
    Ok(group)
}
