//! A transaction writes a replicated table, and at each of its messages a node
//! is killed, stands still, or loses the connection. Whatever it is, copies are
//! equal afterwards, the transaction is there as its client was told, and all
//! nodes write the table. The same when the network falls into two and one nodes.

mod case;
mod stage;

use case::Case;
use stage::Stage;

/// Runs fewer of all cases: those whose name, as it is printed, has this in it.
const ONLY: &str = "CRASH_CASES";

/// What the table may declare of its column `id`.
const KEYED: &str = "PRIMARY KEY";
const KEYLESS: &str = "";

fn run(key: &str, cases: &[Case], alone: &[u16]) -> anyhow::Result<()> {
    let stage = Stage::set_up(key)?;
    for (number, case) in (1..).zip(cases) {
        let outcome =
            stage.run(number, *case).map_err(|error| error.context(format!("{case:?}")))?;
        println!("{case:?}: {outcome:?}");
    }
    for node in alone {
        stage.cut_off(*node).map_err(|error| error.context(format!("node {node} alone")))?;
    }
    Ok(())
}

#[test]
fn copies_stay_equal_in_a_sample_of_crashes() -> anyhow::Result<()> {
    // The table's home.
    run(KEYED, &case::sample(), &[1])
}

#[test]
fn copies_without_a_key_stay_equal_in_a_sample_of_crashes() -> anyhow::Result<()> {
    run(KEYLESS, &case::sample(), &[])
}

#[test]
#[ignore = "takes minutes"]
fn copies_stay_equal_in_every_crash() -> anyhow::Result<()> {
    let mut cases = case::all();
    if let Ok(only) = std::env::var(ONLY) {
        cases.retain(|case| format!("{case:?}").contains(&only));
        anyhow::ensure!(!cases.is_empty(), "no case has \"{only}\" in its name");
    }
    run(KEYED, &cases, &[1, 2, 3])?;
    run(KEYLESS, &cases, &[1, 2, 3])
}
