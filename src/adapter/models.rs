//! What of the adapters a model can see: a pool's threads, what they find to do, and how they rest. Only in model builds, in place
//! of the module.
#![forbid(unsafe_code)]
#![allow(unreachable_pub, dead_code, reason = "most of these files is not for models")]

/// The pool's files, and in place of its module what they share. It ends with its last member.
pub mod pool {
    mod cell;
    pub mod crew;
    pub mod hand;
    mod source;
    mod timers;
    pub mod turn;
    mod work;

    use crate::group::context::Id;
    use crate::group::{Origin, Seat, Task};
    use crate::sync::atomic::AtomicBool;
    use crate::sync::{Arc, Mutex, StdArc, lock};
    use crate::time::Clock;
    use cell::{Cell, PoolSeat};
    use crew::{Crew, Size};
    use hand::Hand;
    use source::Source;
    use timers::Timers;

    #[derive(Debug)]
    enum Item {
        Source(StdArc<Source>),
        Cell(StdArc<Cell>),
    }

    #[derive(Debug)]
    struct Shared {
        id: Id,
        crew: Arc<Crew<Item>>,
        timers: Timers<StdArc<Cell>>,
        stopping: AtomicBool,
        members: Mutex<usize>,
    }

    impl Shared {
        fn is_stopping(&self) -> bool {
            false
        }

        fn stops_turns(&self) -> &AtomicBool {
            &self.stopping
        }

        fn grows(&self, _: &Arc<dyn Clock>) -> Result<(), ()> {
            Ok(())
        }

        fn forgets(&self, cell: &Cell) {
            cell.unlinks().for_each(drop);
            cell.is_due_no_more();
        }

        fn has_left(&self, _: &Cell) {
            let left = {
                let mut members = lock(&self.members);
                *members -= 1;
                *members
            };
            if left == 0 {
                self.crew.ends();
            }
        }
    }

    /// A pool whose threads are the model's.
    #[derive(Clone, Debug)]
    pub struct Pool(Arc<Shared>);

    impl Pool {
        /// Nobody works yet.
        pub fn new(size: Size) -> Self {
            let (crew, timers) = (Arc::new(Crew::new(size)), Timers::new());
            let (stopping, members) = (AtomicBool::new(false), Mutex::new(0));
            Pool(Arc::new(Shared { id: Id::fresh(), crew, timers, stopping, members }))
        }

        /// A partition, for members to be given.
        pub fn partition(&self, origin: Arc<dyn Origin>) -> Partition {
            Partition(Source::new(origin, self.0.clone()))
        }

        /// A member of these partitions, lane by lane.
        pub fn place(&self, task: Box<dyn Task>, of: &[&Partition]) {
            self.seats(task, of);
        }

        /// The same, for who wants to ring it.
        pub fn seats(&self, task: Box<dyn Task>, of: &[&Partition]) -> Box<dyn Seat> {
            *lock(&self.0.members) += 1;
            let cell = Cell::new(self.0.clone());
            cell.begin(task, of.iter().map(|partition| partition.0.clone()).collect());
            Box::new(PoolSeat(cell))
        }

        /// A thread's part, until the last member has left.
        pub fn works(&self, clock: Arc<dyn Clock>) {
            assert!(self.0.crew.grows(), "too many threads");
            work::until_the_end(&self.0, Hand::new(&self.0.crew, clock));
        }
    }

    /// A partition as the pool knows it.
    #[derive(Clone, Debug)]
    pub struct Partition(StdArc<Source>);
}

pub use pool::{Partition, Pool, crew, hand, turn};
