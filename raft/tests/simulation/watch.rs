//! tokio's watch channel, with receivers that wake in the order in which they began to wait. tokio's own wake in a random
//! order, which no seed of ours decides.

use std::sync::Arc;

use futures_util::FutureExt;
use openraft::rt::watch::{RecvError, SendError};
use openraft::rt::{Watch, WatchReceiver, WatchSender};
use tokio::sync::{Notify, watch};
use tokio::task::unconstrained;

pub struct Ordered;

pub struct Sender<T> {
    values: watch::Sender<T>,
    news: Arc<Notify>,
}

pub struct Receiver<T> {
    values: watch::Receiver<T>,
    news: Arc<Notify>,
}

impl Watch for Ordered {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = watch::Ref<'a, T>;

    fn channel<T: Send + Sync>(first: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender { values: watch::Sender::new(first), news: Arc::default() };
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: Send + Sync> WatchSender<Ordered, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.news.notify_waiters();
        self.values.send(value).map_err(|error| SendError(error.0))
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        self.news.notify_waiters();
        self.values.send_if_modified(modify)
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.values.borrow()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver { values: self.values.subscribe(), news: self.news.clone() }
    }
}

impl<T: Send + Sync> WatchReceiver<Ordered, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            // One thread runs everything, so nothing is sent between this check and the wait.
            if let Some(changed) = unconstrained(self.values.changed()).now_or_never() {
                return changed.map_err(|_| RecvError(()));
            }
            self.news.notified().await;
        }
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.values.borrow()
    }

    fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.values.borrow_and_update()
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.news.notify_waiters();
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Sender { values: self.values.clone(), news: self.news.clone() }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Receiver { values: self.values.clone(), news: self.news.clone() }
    }
}
