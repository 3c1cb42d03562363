//! The operators' command line: reads the arguments, runs one command and turns its result into an exit code. The
//! commands are in `dev` (development clusters on this machine), `setup` (real servers), `inspect` (querying a
//! cluster), `rebalance` (moving partitions), `standby` (servers that nodes fail over to), `sql`, `console`, `gateway`,
//! `backup`, `dump` and `pg_upgrade`.

mod account;
mod backup;
mod binaries;
mod certificates;
mod cli;
mod connect;
mod console;
mod dev;
mod dump;
mod durable;
mod exit;
mod gateway;
mod inspect;
mod output;
mod pg_upgrade;
mod programs;
mod progress;
mod rebalance;
#[cfg(test)]
mod reference;
mod setup;
mod sql;
mod standby;
mod surroundings;

use std::process::ExitCode;

use clap::Parser;

use cli::{Arguments, Command};

fn main() -> ExitCode {
    // clap prints its own message for a usage error and exits with 2.
    let arguments = Arguments::parse();
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("shardmanctl: {error:#}");
            ExitCode::from(exit::code_of(&error))
        }
    }
}

fn run(arguments: Arguments) -> anyhow::Result<()> {
    let output = output::Output { is_json: arguments.json };
    match arguments.command {
        Command::Dev(command) => dev::run(command, output),
        Command::Init(arguments) => setup::init(&arguments, output),
        Command::Join(arguments) => setup::join(&arguments, output),
        Command::Certificate(arguments) => setup::renew_certificate(&arguments, output),
        Command::Status(target) => inspect::status(&target, output),
        Command::Check(target) => inspect::check(&target, output),
        Command::Verify(arguments) => inspect::verify(&arguments, output),
        Command::Nodes(arguments) => match arguments.command {
            Some(cli::NodesCommand::Rm(removal)) => inspect::remove_node(&removal, output),
            Some(cli::NodesCommand::Move(place)) => inspect::move_node(&place, output),
            Some(cli::NodesCommand::Accept(copy)) => inspect::accept_node(&copy, output),
            Some(cli::NodesCommand::Drain(drain)) => rebalance::drain(&drain, output),
            None => inspect::nodes(&arguments.target, output),
        },
        Command::Rebalance(arguments) => rebalance::rebalance(&arguments, output),
        Command::Standby(cli::StandbyCommand::Add(arguments)) => standby::add(&arguments, output),
        Command::Console(arguments) => console::run(&arguments, output),
        Command::Gateway(arguments) => gateway::run(&arguments, output),
        Command::Sql(arguments) => sql::run(&arguments, output),
        Command::Backup(arguments) => backup::save(&arguments, output),
        Command::Restore(arguments) => backup::restore(&arguments, output),
        Command::PgUpgrade(command) => pg_upgrade::run_command(&command, output),
        Command::Tables(target) => inspect::tables(&target, output),
        Command::Dump(arguments) => dump::dump(&arguments, output),
    }
}
