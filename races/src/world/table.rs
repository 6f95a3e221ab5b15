//! A table of the topic's latest records, its handler and the receiver of its changes.

use std::array;
use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use futures_util::stream::{self, Stream};
use ringlog::Error;
use ringlog::executor::{Step, Task};
use ringlog::table::{Changes, Table, TableConfig};
use ringlog::time::Clock;

use super::World;
use super::background::Spawned;
use super::config::names_of;
use super::waiter::{Status, Waiter};
use crate::history::{self, END, End, Seen, TableUpdate};
use crate::payload::Payload;
use crate::scenario::{KEYS, Key, TableOp};

type ChangeStream = Pin<Box<dyn Stream<Item = (Key, Payload)>>>;

/// The handler and the changes are `None` once they have ended.
pub(super) struct RunningTable {
    handler: RefCell<Option<(Task, Waiter)>>,
    changes: RefCell<Option<(ChangeStream, Waiter)>>,
    table: Table<Key, Payload>,
}

impl World {
    pub(super) fn create_table(&self) -> Result<(), Error> {
        let settings = self.settings.table.as_ref().ok_or(Error::Closed)?;
        let records = self.settings.records;

        // The handler calls this once for each record that it receives.
        let key = move |payload: &Payload| {
            let update = TableUpdate {
                span: history::begin(),
                id: payload.id(),
            };
            history::write(|history| history.table_updates.push(update));
            records.key(payload.id_slowly())
        };

        let spawned = Spawned::default();
        let config = TableConfig::new(KEYS.into(), key)
            .after(names_of(&settings.after))
            .order_only()
            .executor(spawned.clone());
        let (table, changes) = Table::new(&self.topic, "table", config)?;

        let handler = spawned.take().pop().map(|task| (task, Waiter::due()));
        let running = RunningTable {
            handler: RefCell::new(handler),
            changes: RefCell::new(Some((into_stream(changes), Waiter::default()))),
            table,
        };
        *self.table.borrow_mut() = Some(Rc::new(running));
        Ok(())
    }

    pub(crate) fn has_table(&self) -> bool {
        self.table.borrow().is_some()
    }

    pub(super) fn run_table(&self, op: TableOp) -> Seen {
        let Some(table) = self.table.borrow().clone() else {
            return Seen::Nothing;
        };

        match op {
            TableOp::Create => unreachable!("the table does not exist yet"),
            TableOp::Update => table.update(),
            TableOp::Get => table.get_all(),
            TableOp::NextChange => table.next_change(),
        }
    }

    /// Returns the status of the handler, and that of the receiver of changes.
    pub(super) fn status_of_table(&self) -> [Status; 2] {
        let Some(table) = &*self.table.borrow() else {
            return [Status::Busy; 2];
        };

        let now = self.environment.clock.now();
        let handler = table.handler.borrow().as_ref().map(|it| it.1.status(now));
        let changes = table.changes.borrow().as_ref().map(|it| it.1.status(now));
        [handler, changes].map(|status| status.unwrap_or(Status::Busy))
    }
}

impl RunningTable {
    fn update(&self) -> Seen {
        let mut handler = self.handler.borrow_mut();
        let Some((task, waiter)) = &mut *handler else {
            return Seen::Nothing;
        };
        let step = waiter.poll_task(task);

        let end = history::now();
        history::write(|history| {
            let updates = history.table_updates.iter_mut();
            for update in updates.filter(|update| update.span.end == END) {
                update.span.end = end;
            }
        });

        match step {
            Step::Progress => Seen::Done,
            Step::Idle(_) => Seen::Nothing,
            Step::Done => {
                *handler = None;
                Seen::Ended(End::Stopped)
            }
        }
    }

    fn get_all(&self) -> Seen {
        let get = |key| self.table.get(&(key as Key)).map(|payload| payload.id());

        Seen::Values(array::from_fn(get))
    }

    fn next_change(&self) -> Seen {
        let mut changes = self.changes.borrow_mut();
        let Some((stream, waiter)) = &mut *changes else {
            return Seen::Nothing;
        };

        match waiter.poll(|cx| stream.as_mut().poll_next(cx)) {
            Poll::Ready(Some((_, payload))) => Seen::Changed(payload.id()),
            Poll::Ready(None) => {
                *changes = None;
                Seen::Ended(End::Stopped)
            }
            Poll::Pending => Seen::Nothing,
        }
    }
}

fn into_stream(changes: Changes<Key, Payload>) -> ChangeStream {
    Box::pin(stream::unfold(changes, async |mut changes| {
        let change = changes.recv_async().await.ok()?;
        Some((change, changes))
    }))
}
