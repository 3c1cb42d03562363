//! Runs a real protocol in a model.
//!
//! A future can be neither copied nor compared. So a model keeps the answers that a protocol has had, and runs it again
//! from its beginning to find its next step.

use std::cell::Cell;
use std::pin::pin;
use std::task::{Context, Waker};

/// One run of a protocol whose steps are of type `S`, and are answered with yes or no.
pub struct Replay<'a, S> {
    answers: Cell<&'a [bool]>,
    next: Cell<Option<S>>,
}

impl<S> Replay<'_, S> {
    /// The answer that this step has had. Without one, the run stops here.
    pub async fn take(&self, step: S) -> bool {
        let Some((answer, later)) = self.answers.get().split_first() else {
            self.next.set(Some(step));
            return std::future::pending().await;
        };
        self.answers.set(later);
        *answer
    }
}

/// The step that a protocol takes after these answers; `None` if it has ended.
pub fn next_step<S, T>(answers: &[bool], protocol: impl AsyncFnOnce(&Replay<S>) -> T) -> Option<S> {
    let replay = Replay { answers: Cell::new(answers), next: Cell::new(None) };
    let mut run = pin!(protocol(&replay));
    let has_ended = run.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
    if has_ended { None } else { replay.next.take() }
}
