//! `shardmanctl gateway`: one address for a cluster, which sends each transaction to the node of its first key.
//!
//! `protocol` decides, without sockets. `login` admits a client, and `client` then borrows a session for each of its
//! transactions from the `pool` of a node. `topology` follows the nodes and the shard map, and `server` is one session.
//! The reasons are in docs/design/gateway.md.

mod client;
mod login;
mod pool;
mod protocol;
mod server;
mod shared;
mod socket;
mod topology;

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::net::TcpListener;

use crate::cli::GatewayArguments;
use crate::exit::{BadUsage, Refused};
use crate::output::Output;
use shared::Gateway;

/// The pause after a connection could not be accepted, as when there are no more file descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Serves clients until the process is interrupted.
pub fn run(arguments: &GatewayArguments, output: Output) -> anyhow::Result<()> {
    let certificate = match (&arguments.certificate, &arguments.key) {
        (Some(certificate), Some(key)) => Some(
            tls::Server::read(certificate, key).map_err(|problem| BadUsage(problem.to_string()))?,
        ),
        _ if arguments.listen.ip().is_loopback() => None,
        _ => {
            let reason = "clients of other machines need TLS: give --certificate and --key";
            return Err(BadUsage(reason.into()).into());
        }
    };
    allow_many_sockets();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.context("could not start the I/O runtime")?.block_on(async {
        let gateway = Gateway::start(arguments, certificate).await?;
        let listener = TcpListener::bind(arguments.listen)
            .await
            .context(Refused(format!("could not listen on {}", arguments.listen)))?;
        let address = listener.local_addr().context("the socket has no address")?;
        output.print(&address.to_string(), Clone::clone)?;
        accept_clients(listener, gateway).await
    })
}

async fn accept_clients(listener: TcpListener, gateway: Arc<Gateway>) -> ! {
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                let gateway = gateway.clone();
                tokio::spawn(async move {
                    if let Some(client) = login::admit(stream, peer, &gateway).await {
                        client.serve().await;
                    }
                });
            }
            Err(error) => {
                log(format_args!("could not accept a connection: {error}"));
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
            }
        }
    }
}

/// The usual soft limit of 1024 files is too low for the clients that a gateway is meant for.
fn allow_many_sockets() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
    if let Err(error) = raised {
        log(format_args!("could not raise the limit of open files: {error}"));
    }
}

fn log(line: impl std::fmt::Display) {
    // Clients are served though nobody reads the log.
    writeln!(std::io::stderr(), "shardmanctl: {line}").ok();
}
