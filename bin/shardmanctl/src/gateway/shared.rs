//! What all clients of a gateway share.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{Semaphore, mpsc, oneshot};

use super::protocol::routes::Routes;
use super::server::{CancelKey, Dialer};
use super::topology::Topology;
use crate::cli::GatewayArguments;

/// The most sessions that are being opened for clients' logins at a time. They are not counted in the pools.
const MOST_LOGINS: usize = 8;

/// A request to cancel. Its sender waits until this is dropped.
pub type CancelRequest = oneshot::Sender<()>;

pub struct Gateway {
    pub topology: Arc<Topology>,
    pub dialer: Dialer,
    pub routes: Routes,
    /// The gateway's side of TLS with its clients.
    pub certificate: Option<tls::Server>,
    /// The cluster's database.
    pub database: String,
    /// Makes up the salts of roles that do not exist.
    pub secret: [u8; 32],
    pub logins: Semaphore,
    clients: Mutex<HashMap<CancelKey, mpsc::Sender<CancelRequest>>>,
}

impl Gateway {
    /// Connects to the node that was named, so that a mistake in the arguments shows at once.
    pub async fn start(
        arguments: &GatewayArguments,
        certificate: Option<tls::Server>,
    ) -> anyhow::Result<Arc<Gateway>> {
        let (named, timeout) = (arguments.target.config()?, arguments.target.connect_timeout);
        Ok(Arc::new(Gateway {
            dialer: Dialer::new(&named.tls, timeout)?,
            database: named.get_dbname().unwrap_or_default().to_owned(),
            topology: Topology::follow(named, timeout, arguments.pool_size.into()).await?,
            routes: Routes::default(),
            certificate,
            secret: super::server::random(),
            logins: Semaphore::new(MOST_LOGINS),
            clients: Mutex::default(),
        }))
    }

    /// Gives a client the key with which it can cancel its statements.
    pub fn register(self: &Arc<Self>) -> Registration {
        let (sender, requests) = mpsc::channel(1);
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let mut key: CancelKey = super::server::random();
            // The first half stands for a process id, which is positive.
            key[0] &= 0x7f;
            if let Entry::Vacant(place) = clients.entry(key) {
                place.insert(sender);
                return Registration { gateway: self.clone(), key, requests };
            }
        }
    }

    /// Returns when the client with this key has dealt with the request, which is what its driver waits for.
    pub async fn cancel(&self, key: &CancelKey) {
        let client = self.clients.lock().unwrap_or_else(PoisonError::into_inner).get(key).cloned();
        let (request, done) = oneshot::channel();
        if let Some(client) = client
            && client.send(request).await.is_ok()
        {
            // The client answers by dropping the request, so the error is the answer.
            done.await.ok();
        }
    }
}

/// A client's entry among those whose statements can be canceled.
pub struct Registration {
    pub gateway: Arc<Gateway>,
    pub key: CancelKey,
    pub requests: mpsc::Receiver<CancelRequest>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.gateway.clients.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.key);
    }
}
