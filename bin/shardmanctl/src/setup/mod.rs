//! `shardmanctl init`, `join` and `certificate`: real servers become nodes.
//!
//! [`prepare()`] brings a server's settings, access rules and certificate to what a node needs. Whatever is in place
//! already is left alone, so each command resumes where its last run ended.

mod access;
mod block;
mod encryption;
mod local;
mod newcomer;
mod prepare;
mod settings;

use anyhow::bail;
use cluster::conninfo::quoted;
use cluster::sizing::Load;
use cluster::sql_text::literal;
use serde::Serialize;

use crate::certificates::{Authority, Certificate};
use crate::cli::{CertificateArguments, InitArguments, JoinArguments, SetupArguments};
use crate::connect;
use crate::exit::Refused;
use crate::output::Output;
use crate::programs::shell_quoted;
use encryption::{Encryption, absolute};
use local::Server;
use newcomer::Sponsor;
use prepare::{Aim, prepare};

/// The node that a command has set up.
#[derive(Serialize)]
struct Node {
    node_id: i32,
    connstr: String,
}

/// `shardmanctl init`.
pub fn init(arguments: &InitArguments, output: Output) -> anyhow::Result<()> {
    let InitArguments { server: setup, sslmode, authority } = arguments;
    let load = Load { nodes: setup.nodes, clients: setup.clients, logs: 0 };
    let is_encrypted = verifies(Some(sslmode));
    if setup.print {
        return print(setup, load, is_encrypted);
    }
    let other = authority.as_ref().map(|path| local::read(path)).transpose()?;
    let config = local::config(&setup.connstr)?;
    local::become_postgres()?;
    connect::runtime()?.block_on(async {
        let server = Server::open(&config).await?;
        let encryption = match is_encrypted {
            true => Some(Encryption { authority: own_authority(&server, other.as_deref())? }),
            false => None,
        };
        let server = prepare(server, Aim { arguments: setup, load, encryption }).await?;
        server.run("CREATE EXTENSION IF NOT EXISTS shardman").await?;
        let connstr = address(setup, &server, Some(sslmode));
        let node_id = match server.node_id().await? {
            Some(id) => id,
            None => {
                output.progress("founding the cluster");
                let row = server.call("SELECT shardman.create_cluster($1)", &connstr).await?;
                row.try_get(0)?
            }
        };
        output.print(&Node { node_id, connstr }, |node| {
            let (host, user) = (quoted(&setup.host), quoted(&server.user));
            let member = format!("host={host} port={} user={user}", setup.port.unwrap_or(server.port));
            format!(
                "This server is node {}. On each other one:\n    shardmanctl join {} --host ITS_ADDRESS",
                node.node_id,
                shell_quoted(&member)
            )
        })
    })
}

fn own_authority(server: &Server, other: Option<&str>) -> anyhow::Result<Authority> {
    let mut authority = match Authority::read(&server.pgdata)? {
        Some(authority) => authority,
        None => Authority::draw()?,
    };
    if let Some(other) = other {
        authority.trust(other)?;
    }
    Ok(authority)
}

/// `shardmanctl join`.
pub fn join(arguments: &JoinArguments, output: Output) -> anyhow::Result<()> {
    let JoinArguments { member, server: setup } = arguments;
    let (config, mut member) = (local::config(&setup.connstr)?, connect::parse_written(member)?);
    newcomer::trust_by_password(&mut member);
    local::become_postgres()?;
    connect::runtime()?.block_on(async {
        let sponsor = Sponsor::open(&member).await?;
        let load = sponsor.load(setup).await?;
        let sslmode = sponsor.sslmode().await?;
        if setup.print {
            return print(setup, load, verifies(sslmode.as_deref()));
        }
        let encryption = match verifies(sslmode.as_deref()) {
            true => Some(Encryption { authority: sponsor.authority().await? }),
            false => None,
        };
        let server = Server::open(&config).await?;
        sponsor.check_origin(&server).await?;
        let server = prepare(server, Aim { arguments: setup, load, encryption }).await?;
        server.run("CREATE EXTENSION IF NOT EXISTS shardman").await?;
        let connstr = address(setup, &server, sslmode.as_deref());
        let node_id = match server.active_id().await? {
            Some(id) => id,
            None => {
                output.progress("joining the cluster");
                sponsor.bring_in(&server, &connstr).await?
            }
        };
        output.print(&Node { node_id, connstr }, |node| {
            format!(
                "This server is node {}. shardmanctl check shows how the nodes reach each other.",
                node.node_id
            )
        })
    })
}

/// Prints what a node needs, for Patroni and others that write the files.
fn print(setup: &SetupArguments, load: Load, is_encrypted: bool) -> anyhow::Result<()> {
    let wanted = prepare::printed(load, &setup.host, "postgres", is_encrypted);
    let admitted = setup.admit.as_deref().map(|from| ("postgres", from));
    let access = access::Access { database: "postgres", is_encrypted, admitted };
    print!("{}", settings::for_patroni(&wanted, &access.lines()));
    Ok(())
}

/// Whether a server has to prove its name with a certificate.
fn verifies(sslmode: Option<&str>) -> bool {
    sslmode.is_some_and(|mode| mode.starts_with("verify"))
}

/// The connection string by which other nodes reach this one.
fn address(setup: &SetupArguments, server: &Server, sslmode: Option<&str>) -> String {
    let port = setup.port.unwrap_or(server.port);
    let mode = sslmode.map(|mode| format!(" sslmode={}", quoted(mode))).unwrap_or_default();
    format!("host={} port={port} dbname={}{mode}", quoted(&setup.host), quoted(&server.database))
}

/// Quotes each item of a list separately, as ALTER SYSTEM requires.
fn quoted_list(value: &str) -> String {
    let items: Vec<_> = value.split(", ").map(literal).collect();
    items.join(", ")
}

#[derive(Serialize)]
struct Renewed {
    hosts: Vec<String>,
    days: u64,
}

/// `shardmanctl certificate`.
pub fn renew_certificate(arguments: &CertificateArguments, output: Output) -> anyhow::Result<()> {
    let config = local::config(&arguments.connstr)?;
    local::become_postgres()?;
    connect::runtime()?.block_on(async {
        let server = Server::open(&config).await?;
        let Some(authority) = Authority::read(&server.pgdata)? else {
            bail!(Refused("this server's cluster has no authority of its own".into()));
        };
        let certificate = absolute(&server.pgdata, &server.running("ssl_cert_file").await?);
        let key = absolute(&server.pgdata, &server.running("ssl_key_file").await?);
        let present = Certificate::read(&certificate)?;
        if !present.is_issued_by(authority.own())? {
            bail!(Refused(format!(
                "{} is of another authority, {}: renew it there, then call SELECT pg_reload_conf()",
                certificate.display(),
                present.issuer
            )));
        }
        let Some(host) = server.host().await? else {
            bail!(Refused("this server is no node of a cluster".into()));
        };
        authority.certify(&host)?.write(&certificate, &key)?;
        server.reload().await?;
        let renewed = Certificate::read(&certificate)?;
        let renewed = Renewed { days: renewed.days_left(), hosts: renewed.hosts };
        output.print(&renewed, |it| {
            format!("The certificate for {} is valid for {} days.", it.hosts.join(", "), it.days)
        })
    })
}
