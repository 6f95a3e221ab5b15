//! A history as text, with one event on each line.

use std::fmt;

use super::History;
use super::events::{Call, Delivery, END, Publish, Seen, Span};

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = Vec::new();

        for call in &self.calls {
            lines.push((call.span.start, call.to_string()));
        }
        for (id, publish) in self.publishes.iter().enumerate() {
            lines.push((publish.span.start, describe_publish(id, publish)));
        }
        for delivery in &self.deliveries {
            lines.push((delivery.span.end, delivery.to_string()));
        }
        for tick in &self.ticks {
            lines.push((tick.span.end, format!("{:12}{tick:?}", "")));
        }
        for (member, span) in &self.cancellations {
            let line = format!("{:8}{span:?} member {member} is cancelled", "");
            lines.push((span.start, line));
        }
        for update in &self.table_updates {
            let line = format!("{:12}the table gets record {}", "", update.id);
            lines.push((update.span.start, line));
        }
        if let Some(race) = self.race {
            lines.push((race.start, "---- the race begins".to_owned()));
            lines.push((race.end, "---- the race ends".to_owned()));
        }

        lines.sort();
        lines.iter().try_for_each(|(_, line)| writeln!(f, "{line}"))
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.actor {
            Some(actor) => write!(f, "actor {actor} ")?,
            None => write!(f, "{:8}", "")?,
        }
        write!(f, "{:?} {:?}: ", self.span, self.op)?;

        let Seen::Stats(partitions) = &self.result else {
            return write!(f, "{:?}", self.result);
        };
        let committed = partitions.iter().map(|stats| stats.committed);
        write!(f, "committed {:?}", Vec::from_iter(committed))
    }
}

fn describe_publish(id: usize, publish: &Publish) -> String {
    let mut line = format!("{:12}record {id}", "");

    if let Some(position) = publish.position {
        line += &format!(" at {}/{}", position.partition, position.offset);
    }
    if !publish.is_accepted {
        line += " is not accepted";
    }
    if publish.is_taken {
        line += " is taken back later";
    }
    line
}

impl fmt::Display for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:12}{:?} group {}, member {} gets record {} at {}/{}, attempt {}, gap {}",
            "",
            self.span,
            self.group,
            self.member,
            self.id,
            self.position.partition,
            self.position.offset,
            self.attempt,
            self.gap
        )?;

        for settle in &self.settles {
            let result = match settle.is_accepted {
                Some(true) => "accepted",
                Some(false) => "refused",
                None => "unless fenced",
            };
            write!(f, "; {:?} {:?} {result}", settle.span, settle.outcome)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.end {
            END => write!(f, "{}-", self.start),
            end => write!(f, "{}-{end}", self.start),
        }
    }
}
