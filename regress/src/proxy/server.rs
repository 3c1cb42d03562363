//! A proxy in front of one server.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Context;

use super::deafness::set_deaf;
use super::link::Link;
use super::stop::{Held, Moment, Sent, Sought, Stop};

/// A running proxy: passes everything on, counts round trips, holds or delays
/// the messages it is told to. Dropped, it takes no more connections.
pub struct Proxy {
    address: SocketAddr,
    listener: TcpListener,
    accepting: Option<JoinHandle<()>>,
    links: Arc<Mutex<Vec<Arc<Link>>>>,
    orders: Arc<Orders>,
    is_stopped: Arc<AtomicBool>,
    is_refusing: Arc<AtomicBool>,
}

/// What the proxy is to do with which message.
#[derive(Default)]
pub struct Orders {
    stops: Mutex<Vec<Arc<Held>>>,
    delays: Mutex<Vec<(String, Duration)>>,
    refused: Mutex<Vec<u16>>,
    lost: Mutex<Vec<u16>>,
    waiting: Mutex<Vec<u16>>,
    may_log_in: Condvar,
    record: Mutex<Option<Vec<u8>>>,
}

impl Proxy {
    /// Listens on `address` and passes everything on to `server`.
    pub fn start(address: SocketAddr, server: SocketAddr) -> anyhow::Result<Self> {
        let listener =
            TcpListener::bind(address).with_context(|| format!("could not listen on {address}"))?;
        let mut proxy = Self {
            address,
            listener: listener.try_clone()?,
            accepting: None,
            links: Arc::default(),
            orders: Arc::default(),
            is_stopped: Arc::default(),
            is_refusing: Arc::default(),
        };
        let links = Arc::clone(&proxy.links);
        let orders = Arc::clone(&proxy.orders);
        let is_stopped = Arc::clone(&proxy.is_stopped);
        let is_refusing = Arc::clone(&proxy.is_refusing);
        proxy.accepting = Some(thread::spawn(move || {
            for client in listener.incoming() {
                if is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                if is_refusing.load(Ordering::Relaxed) {
                    continue;
                }
                // A client whose server cannot be reached sees its connection
                // close, as often as it tries: no news in a test that kills servers.
                let link = client.and_then(|client| {
                    Link::start(client, TcpStream::connect(server)?, Arc::clone(&orders))
                });
                if let Ok(link) = link {
                    lock(&links).push(Arc::clone(&link));
                    // It may have been told of such links before it had this one.
                    if link.origin().is_some_and(|node| orders.refuses(node)) {
                        link.close();
                    }
                    if link.origin().is_some_and(|node| orders.loses(node)) {
                        link.set_deaf(true);
                    }
                }
            }
        }));
        Ok(proxy)
    }

    /// Flights of each connection until now; later connections come at the end.
    /// None for those of the metadata log.
    pub fn flights(&self) -> Vec<Option<u64>> {
        lock(&self.links).iter().map(|link| link.flights()).collect()
    }

    /// Begins to keep all that passes.
    pub fn record(&self) {
        *lock(&self.orders.record) = Some(Vec::new());
    }

    /// What has passed since [`Proxy::record`], in the order in which it came.
    pub fn recorded(&self) -> Vec<u8> {
        lock(&self.orders.record).take().unwrap_or_default()
    }

    /// Holds the next message that runs SQL with `part` in it, once.
    pub fn stop_at(&self, part: &str, moment: Moment) -> Stop {
        self.stop(Stop::new(part, Sought::InSql, moment))
    }

    /// The same for SQL that is this text and no more.
    pub fn stop_at_exactly(&self, sql: &str, moment: Moment) -> Stop {
        self.stop(Stop::new(sql, Sought::AsWholeSql, moment))
    }

    /// Holds the next message of the metadata log with `part` in it before the server gets it, once.
    pub fn stop_log_at(&self, part: &str) -> Stop {
        self.stop(Stop::new(part, Sought::InLogMessage, Moment::Request))
    }

    fn stop(&self, (stop, held): (Stop, Arc<Held>)) -> Stop {
        lock(&self.orders.stops).push(held);
        stop
    }

    /// Closes all connections and takes no more until told otherwise: nobody
    /// reaches the server, which reaches the others.
    pub fn refuse(&self, is_refusing: bool) {
        self.is_refusing.store(is_refusing, Ordering::Relaxed);
        if is_refusing {
            lock(&self.links).iter().for_each(|link| link.close());
        }
    }

    /// Closes the connections of these nodes, which are told by their names, and
    /// takes no more of them until told otherwise.
    pub fn refuse_nodes(&self, nodes: &[u16]) {
        *lock(&self.orders.refused) = nodes.to_vec();
        let is_refused = |link: &&Arc<Link>| link.origin().is_some_and(|it| nodes.contains(&it));
        lock(&self.links).iter().filter(is_refused).for_each(|link| link.close());
    }

    /// Has these nodes wait when they open connections, until told otherwise.
    pub fn hold_log_ins(&self, nodes: &[u16]) {
        *lock(&self.orders.waiting) = nodes.to_vec();
        self.orders.may_log_in.notify_all();
    }

    /// Has everything vanish without a word that these nodes say to the server, or it to them,
    /// and, if `is_gone`, whatever anybody says to it. What was lost before comes through again.
    pub fn lose(&self, nodes: &[u16], is_gone: bool) -> anyhow::Result<()> {
        *lock(&self.orders.lost) = nodes.to_vec();
        set_deaf(&self.listener, is_gone)?;
        for link in &*lock(&self.links) {
            link.set_deaf(is_gone || link.origin().is_some_and(|it| nodes.contains(&it)));
        }
        Ok(())
    }

    /// Delays every message that runs SQL with `part` in it.
    pub fn delay(&self, part: &str, by: Duration) {
        lock(&self.orders.delays).push((part.to_owned(), by));
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        // Wakes the thread that accepts, which then gives the port back.
        TcpStream::connect(self.address).ok();
        self.hold_log_ins(&[]);
        if let Some(accepting) = self.accepting.take() {
            accepting.join().ok();
        }
    }
}

impl Orders {
    /// The stops that this text meets; each is met once.
    pub fn stops_for(&self, sent: Sent<'_>) -> Vec<Arc<Held>> {
        let mut stops = lock(&self.stops);
        let (met, left) =
            std::mem::take(&mut *stops).into_iter().partition(|stop| stop.waits_for(sent));
        *stops = left;
        met
    }

    /// Keeps what passes, if somebody wants it.
    pub fn record(&self, bytes: &[u8]) {
        if let Some(record) = &mut *lock(&self.record) {
            record.extend_from_slice(bytes);
        }
    }

    /// A stop that a message met which then came to nothing.
    pub fn put_back(&self, stop: Arc<Held>) {
        lock(&self.stops).push(stop);
    }

    /// Whether connections of this node are to be closed.
    pub fn refuses(&self, node: u16) -> bool {
        lock(&self.refused).contains(&node)
    }

    /// Returns when connections of this node may be opened.
    pub fn let_in(&self, node: u16) {
        let held = lock(&self.waiting);
        drop(self.may_log_in.wait_while(held, |held| held.contains(&node)));
    }

    /// Whether what this node says is to vanish.
    pub fn loses(&self, node: u16) -> bool {
        lock(&self.lost).contains(&node)
    }

    /// How long this text is to be delayed.
    pub fn delay_for(&self, sql: &str) -> Option<Duration> {
        let delays = lock(&self.delays);
        delays.iter().find(|(part, _)| sql.contains(part)).map(|(_, by)| *by)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    const BOUND: Duration = Duration::from_secs(10);
    const STARTUP: &[u8] = &[0, 0, 0, 8, 0, 3, 0, 0];
    const READY: &[u8] = b"Z\0\0\0\x05I";
    const QUERY: &[u8] = b"Q\0\0\0\x0bCOMMIT\0";

    /// A client is connected, its server speaks once and is then gone or not.
    fn connect(proxy: &Proxy, server: &TcpListener) -> anyhow::Result<(TcpStream, TcpStream)> {
        let mut client = TcpStream::connect(proxy.address)?;
        client.set_read_timeout(Some(BOUND))?;
        client.write_all(STARTUP)?;
        let (mut session, _) = server.accept()?;
        session.read_exact(&mut [0; STARTUP.len()])?;
        session.write_all(READY)?;
        client.read_exact(&mut [0; READY.len()])?;
        Ok((client, session))
    }

    #[test]
    fn a_request_that_no_server_gets_meets_no_stop() -> anyhow::Result<()> {
        for moment in [Moment::Request, Moment::Reply] {
            let server = TcpListener::bind("127.0.0.1:0")?;
            let free = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
            let proxy = Proxy::start(free, server.local_addr()?)?;
            let (mut client, session) = connect(&proxy, &server)?;
            drop(session);
            // The proxy has seen the end when its client does.
            assert_eq!(client.read(&mut [0])?, 0);
            let stop = proxy.stop_at("COMMIT", moment);
            client.write_all(QUERY)?;
            drop(client);
            let (mut client, mut session) = connect(&proxy, &server)?;
            client.write_all(QUERY)?;
            if moment == Moment::Reply {
                session.read_exact(&mut [0; QUERY.len()])?;
                session.write_all(READY)?;
            }
            stop.wait(BOUND)?;
        }
        Ok(())
    }
}
