//! Five nodes with one and two replicas, a standby and a witness, under random faults, moves and schema changes.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use regress::random::Prng;
use regress::{Session, TestCluster, eventually};

use super::bank::{BOUND, add_standby, amid_transfers, bank, lose};
use super::failover::replace;
use super::fault_matrix::all_is_well;
use super::lost_disk::{LostDisk, are_equal, have_replicas};
use super::server::{Server, stop};
use super::witness::plain_server;
use crate::waiting::until;

/// The node that has a standby. It is never chosen for the faults of the others.
const WITH_STANDBY: u16 = 5;
const PLACE_OF_STANDBY: u16 = 6;

#[derive(Clone, Copy, Debug)]
enum Work {
    Nothing,
    Rebalance,
    Move,
    AlterTable,
    /// A change that has the replicas copied.
    RewriteTable,
    CreateTable,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash,
    Restart,
    Freeze,
    Cut,
    LostDisk,
    LostStandby,
    PromotedStandby,
}

const WORK: [Work; 6] = {
    use Work::*;
    [Nothing, Rebalance, Move, AlterTable, RewriteTable, CreateTable]
};
const FAULTS: [Fault; 9] = {
    use Fault::*;
    [Crash, Crash, Restart, Freeze, Freeze, Cut, LostDisk, LostStandby, PromotedStandby]
};

#[derive(Debug)]
struct Round {
    number: u32,
    /// A node that suffers no fault.
    survivor: u16,
    /// One or two nodes; some faults take only the first.
    victims: Vec<u16>,
    work: Work,
    /// Between the work's start and the fault.
    delay: Duration,
    fault: Fault,
    length: Duration,
}

impl Round {
    fn draw(number: u32, random: &mut Prng) -> Round {
        let mut nodes: Vec<u16> = (1..WITH_STANDBY).collect();
        let mut draw_node = || nodes.remove(random.below(nodes.len()));
        let (survivor, mut victims) = (draw_node(), vec![draw_node(), draw_node()]);
        victims.truncate(1 + random.below(2));
        let (work, fault) = (WORK[random.below(WORK.len())], FAULTS[random.below(FAULTS.len())]);
        let [delay, length] =
            [3000, 9000].map(|most| Duration::from_millis(random.below(most) as u64));
        Round { number, survivor, victims, work, delay, fault, length }
    }

    fn begin_work(&self, admin: &Session) -> anyhow::Result<()> {
        let Round { number, .. } = self;
        match self.work {
            Work::Nothing => Ok(()),
            Work::Rebalance => admin.run("SELECT shardman.rebalance()"),
            Work::Move => admin.run(&format!(
                "SELECT shardman.move_part(part_name, n.id) FROM (
                     SELECT part_name, n.id FROM shardman.parts, shardman.nodes AS n WHERE n.state = 'active' AND n.id <> node_id
                       AND rel = ANY ('{{account,done,person}}'::regclass[])
                     ORDER BY md5(concat(part_name, n.id, {number})) LIMIT 1) AS n"
            )),
            Work::AlterTable => {
                admin.run(&format!("SET lock_timeout = 0; ALTER TABLE person ADD c{number} int DEFAULT 1"))
            }
            Work::RewriteTable => admin.run(&format!(
                "SET lock_timeout = 0; ALTER TABLE person ADD c{number} float8 DEFAULT random()"
            )),
            Work::CreateTable => admin.run(
                "SET lock_timeout = 0; DROP TABLE IF EXISTS fresh;
                 CREATE TABLE fresh (id int PRIMARY KEY) WITH (distributed_by = 'id', num_parts = 3, replicas = 1);
                 INSERT INTO fresh SELECT generate_series(1, 30)",
            ),
        }
    }

    fn inflict(&self, cluster: &TestCluster, standby: &Server) -> anyhow::Result<()> {
        let for_a_while = |begin, end| {
            self.victims.iter().try_for_each(|node| cluster.on_node(begin, *node).map(drop))?;
            std::thread::sleep(self.length);
            self.victims.iter().try_for_each(|node| cluster.on_node(end, *node).map(drop))
        };
        match self.fault {
            Fault::Crash => for_a_while("kill", "start"),
            Fault::Restart => for_a_while("stop", "start"),
            Fault::Freeze => for_a_while("pause", "resume"),
            Fault::Cut => cut_off(cluster, self.victims[0], self.length),
            Fault::LostDisk => LostDisk::of(cluster, self.victims[0])?.replace(),
            Fault::LostStandby => {
                standby.kill()?;
                std::thread::sleep(self.length);
                eventually("the standby starts", BOUND, || standby.start().map(Some))
            }
            Fault::PromotedStandby => fail_over_and_back(cluster, standby),
        }
    }
}

/// Like `TestCluster::cut_off`, for nodes whose ids differ from their places.
fn cut_off(cluster: &TestCluster, node: u16, length: Duration) -> anyhow::Result<()> {
    // A server that has joined again has a new id, which only its cluster knows.
    let ids = (1..=5).map(|node| {
        Ok(u16::try_from(cluster.superuser(node)?.integer("SELECT shardman.my_id()")?)?)
    });
    let mut others = ids.collect::<anyhow::Result<Vec<_>>>()?;
    let own = [others.remove(usize::from(node - 1))];
    (1..=5).for_each(|it| cluster.proxy(it).refuse_nodes(if it == node { &others } else { &own }));
    std::thread::sleep(length);
    (1..=5).for_each(|it| cluster.proxy(it).refuse_nodes(&[]));
    Ok(())
}

/// Has the standby promoted, and then gives both servers their former roles.
fn fail_over_and_back(cluster: &TestCluster, standby: &Server) -> anyhow::Result<()> {
    let id = cluster.member_id(WITH_STANDBY)?.to_string();
    let directory = PathBuf::from(cluster.superuser(WITH_STANDBY)?.value("SHOW data_directory")?);
    let proxied = cluster
        .superuser(2)?
        .value(&format!("SELECT connstr FROM shardman.nodes WHERE id = {id}"))?;
    lose(standby, || cluster.on_node("kill", WITH_STANDBY).map(drop))?;
    replace(cluster, &id, cluster.port(WITH_STANDBY), &directory)?;
    cluster.superuser(2)?.run(&format!("SELECT shardman.switch_over({id})"))?;
    // Without its proxy the node would stay in reach of a leader that is cut off, and give that a majority.
    cluster.superuser(2)?.run(&format!("SELECT shardman.set_node_address({id}, $${proxied}$$)"))?;
    stop(&standby.directory)?;
    replace(cluster, &id, cluster.port(PLACE_OF_STANDBY), &standby.directory)?;
    // The command keeps the former contents if pg_rewind could not use them.
    let former = [&directory, &standby.directory].map(|it| it.with_extension("old"));
    former.iter().filter(|it| it.exists()).try_for_each(|it| Ok(std::fs::remove_dir_all(it)?))
}

/// Has persons take each other's unique names until `stop` is set, whatever fails.
fn rename_persons(connstr: &str, mut random: Prng, stop: &AtomicBool) {
    let mut session = None;
    while !stop.load(Ordering::Relaxed) {
        let (id, name) = (1 + random.below(30), random.below(45));
        let sql = format!(
            "SET statement_timeout = '5s'; UPDATE person SET name = '{name}' WHERE id = {id}"
        );
        session = session
            .or_else(|| Session::open(connstr).ok())
            .filter(|it| it.run(&sql).is_ok() || it.run("SELECT").is_ok());
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Waits until no job runs and all followers are in sync, and compares all that is kept twice.
fn check(cluster: &TestCluster) -> anyhow::Result<()> {
    let admins = all_is_well(cluster)?;
    let all: Vec<_> = admins.iter().collect();
    until(all[0], "count(*) = 0 FROM shardman.cmd_log WHERE ended IS NULL")?;
    until(all[0], "count(*) = 1 FROM shardman.standbys WHERE in_sync")?;
    have_replicas(&all)?;
    are_equal(&all)?;
    ensure!(all[0].value("SELECT count(*) || ' ' || count(DISTINCT name) FROM person")? == "30 30");
    let damage = all[0].rows("SELECT * FROM shardman.verify()")?;
    ensure!(damage.is_empty(), "{damage:?}");
    Ok(())
}

/// `FAULT_MINUTES` and `FAULT_SEED` give longer and other runs.
#[test]
#[ignore = "takes five minutes"]
fn five_nodes_keep_all_transfers_under_random_faults() -> anyhow::Result<()> {
    let number =
        |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
    let end = Instant::now() + Duration::from_secs(60 * number("FAULT_MINUTES", 4)?);
    let mut random = Prng::new(number("FAULT_SEED", 1)?);
    let (cluster, witness) = (TestCluster::with_proxies(5)?, plain_server()?);
    bank(&cluster)?.run(
        "CREATE TABLE person (id int PRIMARY KEY, name text UNIQUE) WITH (distributed_by = 'id', num_parts = 2, replicas = 1);
         INSERT INTO person SELECT i, i FROM generate_series(1, 30) AS i",
    )?;
    cluster
        .superuser(1)?
        .run("SELECT shardman.set_replevel('account', 2), shardman.set_replevel('done', 1)")?;
    cluster.superuser(1)?.run(&format!("SELECT shardman.add_witness('{}')", witness.connstr(1)))?;
    let standby =
        add_standby(&cluster, &cluster.superuser_connstr(WITH_STANDBY), PLACE_OF_STANDBY)?;
    check(&cluster)?;
    for number in (0..).take_while(|_| Instant::now() < end) {
        let round = Round::draw(number, &mut random);
        println!("{round:?}");
        // The check of the transfers keeps a session with the first node of the list.
        let nodes = (1..=5).cycle().skip(usize::from(round.survivor - 1)).take(5);
        let through: Vec<_> = nodes.map(|node| cluster.connstr(node)).collect();
        let stop = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            for connstr in &through[..2] {
                let random = Prng::new(random.below(usize::MAX) as u64);
                scope.spawn(move || rename_persons(connstr, random, stop));
            }
            let done = amid_transfers(&through, || {
                round.begin_work(&cluster.superuser(round.survivor)?)?;
                std::thread::sleep(round.delay);
                round.inflict(&cluster, &standby)
            });
            stop.store(true, Ordering::Relaxed);
            done
        })
        .and_then(|()| check(&cluster))
        .with_context(|| format!("{round:?}"))?;
    }
    Ok(())
}
