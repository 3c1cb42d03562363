//! Tests of the store: openraft's own suite, and what is ours alone.

use cluster::metadata::MetadataCommand;
use cluster::{ClusterId, Credential, Identity, NodeId, SystemIdentifier};
use openraft::storage::RaftLogStorageExt;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::log_id;
use openraft::{EntryPayload, RaftLogReader, StorageError};
use tempfile::TempDir;

use super::{Journal, LogStore, Owner, StateMachine, StoreError, StoreFile};
use crate::type_config::{Entry, TypeConfig};

fn owner(node: u32) -> Owner {
    Owner::of(&Identity {
        cluster_id: ClusterId("c".into()),
        node_id: NodeId(node),
        system_identifier: SystemIdentifier(1),
        credential: Credential(String::new()),
    })
}

struct TemporaryStore;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for TemporaryStore {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = StoreFile::open(dir.path(), &owner(1)).expect("created");
        let journal = Journal::open(file.clone()).expect("an empty log");
        let machine = StateMachine::open(file, journal.clone()).expect("no snapshot");
        Ok((dir, LogStore::new(journal), machine))
    }
}

#[tokio::test]
async fn the_store_passes_openrafts_suite() {
    Suite::test_all(TemporaryStore).await.expect("the suite");
}

#[tokio::test]
async fn large_commands_go_to_a_peer_in_several_messages() {
    let (_dir, mut log, _machine) = TemporaryStore.build().await.expect("a store");
    let entry = |index| {
        let (name, connstr) = ("n".repeat(400_000), String::new());
        let command =
            MetadataCommand::AddNode { name, connstr, system_identifier: SystemIdentifier(2) };
        Entry { log_id: log_id::<TypeConfig>(1, 1, index), payload: EntryPayload::Normal(command) }
    };
    log.blocking_append([0, 1, 2, 3, 4].map(entry)).await.expect("written");
    assert_eq!(log.limited_get_log_entries(0, 5).await.expect("readable").len(), 2);
}

#[test]
fn a_file_of_another_node_is_refused() {
    let dir = tempfile::tempdir().expect("temporary directory");
    drop(StoreFile::open(dir.path(), &owner(1)).expect("created"));
    drop(StoreFile::open(dir.path(), &owner(1)).expect("its own"));
    let other = StoreFile::open(dir.path(), &owner(2));
    assert!(matches!(other.err(), Some(StoreError::WrongOwner(_))));
}
