//! Port numbers for clusters under test: blocks that no other test process on
//! this machine uses at the same time.

use std::fs::File;
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use anyhow::{Context, bail};
use nix::unistd::Uid;

/// Below the range from which the kernel takes ports for clients.
const FIRST_PORT: u16 = 21000;
const BLOCKS: u16 = 400;
/// Enough for five nodes and some that are added.
const PORTS_PER_BLOCK: u16 = 10;
/// Where proxies listen, each on its server's port.
pub const PEER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Consecutive ports, ours until this value is dropped.
pub struct PortBlock {
    base: u16,
    /// Locked; the lock goes with the file.
    _lock: File,
}

impl PortBlock {
    /// The first block that nobody holds and where nobody listens.
    pub fn reserve() -> anyhow::Result<Self> {
        for block in 0..BLOCKS {
            if let Some(ports) = Self::at(FIRST_PORT + block * PORTS_PER_BLOCK)? {
                return Ok(ports);
            }
        }
        bail!("no free ports between {FIRST_PORT} and {}", FIRST_PORT + BLOCKS * PORTS_PER_BLOCK)
    }

    /// The block that begins with the port `base`, if it is free.
    pub fn at(base: u16) -> anyhow::Result<Option<Self>> {
        let dir = std::env::temp_dir().join(format!("shardman-test-ports-{}", Uid::effective()));
        std::fs::create_dir_all(&dir)
            .with_context(|| format!("could not make {}", dir.display()))?;
        let path = dir.join(base.to_string());
        let lock =
            File::create(&path).with_context(|| format!("could not make {}", path.display()))?;
        let is_ours = lock.try_lock().is_ok() && (base..base + PORTS_PER_BLOCK).all(is_free);
        Ok(is_ours.then_some(Self { base, _lock: lock }))
    }

    /// The first port.
    pub fn base(&self) -> u16 {
        self.base
    }
}

fn is_free(port: u16) -> bool {
    // The socket of an earlier proxy lives on in a child process until that has run its program. So
    // would one that is bound here, and keep the next proxy from listening.
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
        && TcpStream::connect((PEER_ADDRESS, port)).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_not_free_while_a_proxy_listens() {
        let listener = TcpListener::bind((PEER_ADDRESS, 0)).unwrap();
        assert!(!is_free(listener.local_addr().unwrap().port()));
    }

    #[test]
    fn blocks_do_not_overlap() {
        let one = PortBlock::reserve().unwrap();
        let two = PortBlock::reserve().unwrap();
        assert!(one.base().abs_diff(two.base()) >= PORTS_PER_BLOCK);
    }
}
