//! Virtual time, chance, and the tasks that wait for a time.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// Milliseconds since the start of the run.
pub type Time = u64;

struct Task<Owner> {
    owner: Owner,
    future: Pin<Box<dyn Future<Output = ()>>>,
}

/// What becomes of a task whose time has come.
pub enum Turn {
    Run,
    /// The task is frozen until then.
    Later(Time),
    /// The task's server has crashed.
    Drop,
}

pub struct Executor<Owner> {
    now: Cell<Time>,
    random: Cell<u64>,
    /// When the task that is running wants to go on.
    wakes_at: Cell<Time>,
    /// The waiting tasks, by their time and their place in `tasks`.
    queue: RefCell<BinaryHeap<Reverse<(Time, usize)>>>,
    tasks: RefCell<Vec<Option<Task<Owner>>>>,
}

impl<Owner> Executor<Owner> {
    pub fn new(seed: u64) -> Self {
        let (now, wakes_at, queue, tasks) = Default::default();
        Executor { now, random: Cell::new(seed), wakes_at, queue, tasks }
    }

    pub fn now(&self) -> Time {
        self.now.get()
    }

    /// A random number, by SplitMix64.
    pub fn within(&self, range: Range<u64>) -> u64 {
        self.random.set(self.random.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mixed = self.random.get();
        let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        range.start + (mixed ^ mixed >> 31) % (range.end - range.start)
    }

    pub fn one_in(&self, count: u64) -> bool {
        self.within(0..count) == 0
    }

    pub fn choose<T: Copy>(&self, all: &[T]) -> Option<T> {
        (!all.is_empty()).then(|| all[self.within(0..all.len() as u64) as usize])
    }

    pub fn spawn(&self, owner: Owner, future: impl Future<Output = ()> + 'static) {
        let mut tasks = self.tasks.borrow_mut();
        self.queue.borrow_mut().push(Reverse((self.now(), tasks.len())));
        tasks.push(Some(Task { owner, future: Box::pin(future) }));
    }

    pub async fn sleep(&self, time: Time) {
        self.wakes_at.set(self.now() + time);
        let mut has_slept = false;
        poll_fn(|_| {
            if std::mem::replace(&mut has_slept, true) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Checks a condition, less and less often, until it holds or `timeout` has passed. Returns whether it holds.
    pub async fn wait_until(&self, timeout: Time, mut condition: impl FnMut() -> bool) -> bool {
        let begun = self.now();
        while !condition() {
            let waited = self.now() - begun;
            if waited >= timeout {
                return false;
            }
            self.sleep(waited.clamp(4, 200)).await;
        }
        true
    }

    /// Runs the tasks until `end`.
    pub fn run_until(&self, end: Time, turn_of: impl Fn(&Owner) -> Turn) {
        loop {
            let next = self.queue.borrow().peek().copied();
            let Some(Reverse((time, at))) = next.filter(|Reverse((time, _))| *time <= end) else {
                return self.now.set(end);
            };
            self.queue.borrow_mut().pop();
            self.now.set(time);
            let mut task = self.tasks.borrow_mut()[at].take().expect("a waiting task");
            let mut context = Context::from_waker(Waker::noop());
            let again = match turn_of(&task.owner) {
                Turn::Run if task.future.as_mut().poll(&mut context).is_pending() => {
                    self.wakes_at.get()
                }
                // The tasks of a frozen server go on in any order.
                Turn::Later(time) => time + self.within(0..20),
                Turn::Run | Turn::Drop => continue,
            };
            self.tasks.borrow_mut()[at] = Some(task);
            self.queue.borrow_mut().push(Reverse((again, at)));
        }
    }

    /// Drops all tasks, which refer to the executor's owner.
    pub fn clear(&self) {
        self.queue.take();
        self.tasks.take();
    }
}
