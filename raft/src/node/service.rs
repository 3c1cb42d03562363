//! What the socket's clients talk to: whether this data directory is a member,
//! and how it becomes one or ceases to be.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use cluster::metadata::{Decided, LogVersion, MetadataCommand, NodeRecord, Outcome};
use cluster::restored_server::{Lack, WalPosition};
use cluster::txn::Incarnation;
use cluster::{ClusterId, Identity, LogLimits, NodeId, SystemIdentifier};
use openraft::BasicNode;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::introduction::{Newcomer, Recognised};
use super::{Member, restore_folder};
use crate::config::{Config, Limits};
use crate::error::RaftError;
use crate::event::{Announcer, Event, Level};
use crate::identity_file;
use crate::local::{RaftState, RaftStatus, Request, Response};
use crate::network::{Answer, Credentials, PeerConnector, Reply};
use crate::store::StoreFile;
use crate::timing::Timing;
use crate::type_config::raft_id;

/// How long a Raft that is being left may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The parts of the configuration that are needed again and again.
pub(crate) struct Surroundings {
    pub(crate) dir: PathBuf,
    pub(crate) system_identifier: SystemIdentifier,
    pub(crate) timing: Timing,
    pub(crate) snapshot_after: u64,
    pub(crate) connector: Arc<dyn PeerConnector>,
    pub(crate) credentials: Credentials,
    pub(crate) server: Arc<Server>,
}

/// What the Raft thread knows of its PostgreSQL server.
pub(crate) struct Server {
    pub(crate) incarnation: Incarnation,
    pub(crate) major: u32,
    pub(crate) remembers: Box<dyn Fn(Incarnation) -> io::Result<bool> + Send + Sync>,
    pub(crate) is_copy: bool,
    pub(crate) left: Vec<WalPosition>,
    pub(crate) taken_back: Box<dyn Fn() -> io::Result<()> + Send + Sync>,
    pub(crate) caught_up: Box<dyn Fn() -> io::Result<()> + Send + Sync>,
    pub(crate) others: Vec<(NodeId, String)>,
    pub(crate) is_wanted: Box<dyn Fn(u64) -> bool + Send + Sync>,
    pub(crate) renew_lease: Box<dyn Fn(Option<std::time::Instant>) + Send + Sync>,
    pub(crate) limits: Arc<Limits>,
}

/// How this data directory takes part in a cluster.
#[derive(Clone)]
enum Participation {
    /// No identity.
    Outside,
    /// Started, and not recognised by the others yet.
    Newcomer(Arc<Newcomer>),
    Member(Arc<Member>),
    /// Raft does not run, for this reason.
    Stopped(String),
    /// The cluster does not take this server for the node that it claims to be, for this reason.
    Fenced(Arc<Newcomer>, RaftError),
}

pub(crate) struct Service {
    surroundings: Surroundings,
    announcer: Arc<Announcer>,
    participation: RwLock<Participation>,
    /// Held while joining or leaving: one at a time.
    changing: Mutex<()>,
}

impl Service {
    pub(crate) fn new(config: Config) -> Self {
        let Config {
            dir,
            system_identifier,
            major,
            timing,
            snapshot_after,
            incarnation,
            remembers,
            is_copy,
            left,
            taken_back,
            caught_up,
            others,
            credentials,
            is_wanted,
            renew_lease,
            limits,
            events,
            wake,
            connector,
        } = config;
        let server = Arc::new(Server {
            incarnation,
            major,
            remembers,
            is_copy,
            left,
            taken_back,
            caught_up,
            others,
            is_wanted,
            renew_lease,
            limits,
        });
        Service {
            surroundings: Surroundings {
                dir,
                system_identifier,
                timing,
                snapshot_after,
                connector,
                credentials: Arc::new(RwLock::new(credentials)),
                server,
            },
            announcer: Arc::new(Announcer::new(events, wake)),
            participation: RwLock::new(Participation::Outside),
            changing: Mutex::new(()),
        }
    }

    /// Runs Raft if this data directory is a member, as soon as the others have
    /// recognised it; does not wait for that.
    pub(crate) fn start(self: &Arc<Self>) {
        let dir = &self.surroundings.dir;
        if let Err(e) = restore_folder::finish(dir) {
            return self.stopped(format!("could not finish what was begun: {e}"));
        }
        let identity = match identity_file::read(dir) {
            Ok(None) => return,
            Ok(Some(identity)) => identity,
            Err(e) => return self.stopped(format!("could not read the node's identity: {e}")),
        };
        if let Err(e) = self.check_data_directory(&identity) {
            let advice = format!("{e}; this directory was copied from another node's");
            return self.stopped(advice);
        }
        match self.open(&identity) {
            Ok(newcomer) => {
                let newcomer = Arc::new(newcomer);
                self.set_participation(Participation::Newcomer(newcomer.clone()));
                tokio::spawn(introduce(self.clone(), newcomer));
            }
            Err(e) => self.failed(e.to_string()),
        }
    }

    /// Opens the store. That of a copy may be torn, and is of no use then.
    fn open(&self, identity: &Identity) -> Result<Newcomer, RaftError> {
        let open = || Newcomer::open(identity.clone(), &self.surroundings, &self.announcer);
        open().or_else(|e| {
            if !self.surroundings.server.is_copy {
                return Err(e);
            }
            self.announcer.log(Level::Warning, format!("the copied metadata log is given up: {e}"));
            self.remove_log()?;
            open()
        })
    }

    /// Fences this server until the cluster accepts it.
    fn fenced(&self, newcomer: Arc<Newcomer>, reason: RaftError) {
        let says_no_more = |known: &RaftError| {
            let unknown = Lack::Unknown { copied: None };
            let is_vague = matches!(reason, RaftError::Incomplete { lack, .. } if lack == unknown);
            *known == reason || (is_vague && matches!(known, RaftError::OldCopy { .. }))
        };
        if !matches!(self.participation(), Participation::Fenced(_, known) if says_no_more(&known))
        {
            self.announcer.send(Event::Stopped(reason.to_string()));
            self.set_participation(Participation::Fenced(newcomer, reason));
        }
    }

    /// Whether `newcomer` is still fenced: the server may have left its cluster.
    fn is_fenced(&self, newcomer: &Arc<Newcomer>) -> bool {
        matches!(self.participation(), Participation::Fenced(fenced, _) if Arc::ptr_eq(&fenced, newcomer))
    }

    /// Reports a failure after which the worker must restart.
    pub(crate) fn failed(&self, reason: String) {
        self.set_participation(Participation::Stopped(reason.clone()));
        self.announcer.send(Event::Failed(reason));
    }

    /// Stops Raft; the data directory remains what it is.
    pub(crate) async fn stop(&self) {
        if let Participation::Member(member) = self.participation() {
            member.stop(STOP_TIMEOUT).await;
        }
    }

    /// Answers one request.
    pub(crate) async fn handle(&self, request: Request) -> Result<Response, RaftError> {
        match request {
            Request::Found { identity, first } => self.found(identity, first).await,
            Request::Adopt { identity } => self.adopt(identity).await,
            Request::Restore { identity, decided } => self.restore(identity, decided).await,
            Request::Recollect => self.recollect(),
            Request::LogInWith(credentials) => {
                let known = &self.surroundings.credentials;
                *known.write().unwrap_or_else(PoisonError::into_inner) = credentials;
                Ok(Response::Done)
            }
            Request::Forget { cluster_id } => self.forget(&cluster_id).await,
            Request::Leave { cluster_id } => self.leave(&cluster_id).await,
            Request::Status => Ok(Response::Status(match self.participation() {
                Participation::Outside => RaftStatus::only(RaftState::NotMember),
                Participation::Newcomer(newcomer) => newcomer.status(),
                Participation::Member(member) => member.status(),
                Participation::Fenced(_, e) => RaftStatus::only(RaftState::Fenced(e.to_string())),
                Participation::Stopped(reason) => RaftStatus::only(RaftState::Stopped(reason)),
            })),
            Request::Rpc(frame) => {
                let reply = match (self.participation(), self.member()) {
                    (Participation::Newcomer(node), _) => {
                        node.receive(&frame, &self.announcer).await
                    }
                    (Participation::Fenced(node, reason), _) => node.receive_fenced(&frame, reason),
                    (_, Ok(member)) => member.receive(&frame, &self.announcer).await,
                    (_, Err(e)) => Reply::Refused(e),
                };
                Answer::encode(reply).map(Response::Rpc)
            }
            request => self.member()?.handle(request).await,
        }
    }

    async fn found(&self, identity: Identity, first: NodeRecord) -> Result<Response, RaftError> {
        let _changing = self.changing.lock().await;
        self.check_outside()?;
        self.check_data_directory(&identity)?;
        let ours = (identity.node_id, identity.system_identifier);
        if ours != (first.id, first.system_identifier) {
            return Err(RaftError::malformed("the first node's record is of another node"));
        }
        let member = self.restart(&identity).await?;
        let founded = match self.create_cluster(&member, first).await {
            // The identity comes last: without it the log is ignored.
            Ok(()) => self.write_identity(&identity),
            Err(e) => Err(e),
        };
        match founded {
            Ok(()) => {
                self.admit(member);
                Ok(Response::Done)
            }
            Err(e) => {
                member.stop(STOP_TIMEOUT).await;
                self.remove_log()?;
                Err(e)
            }
        }
    }

    async fn create_cluster(&self, member: &Member, first: NodeRecord) -> Result<(), RaftError> {
        let cluster_id = member.identity.cluster_id.clone();
        let limits = LogLimits::default();
        let create = MetadataCommand::CreateCluster { cluster_id, first, limits };
        self.begin_log(member, create).await?;
        // A node that joins has this version, too.
        let raise = MetadataCommand::RaiseVersion { to: LogVersion::OURS };
        let deadline = Instant::now() + self.surroundings.timing.proposal;
        member.through_leader(Request::Propose(raise), deadline).await.map(drop)
    }

    /// Begins a log with this node as its only member.
    async fn begin_log(&self, member: &Member, command: MetadataCommand) -> Result<(), RaftError> {
        let id = member.identity.node_id;
        let connstr = match &command {
            MetadataCommand::CreateCluster { first, .. } => Some(&first.connstr),
            MetadataCommand::Restore(it) => it.metadata.node(id).map(|node| &node.connstr),
            _ => None,
        };
        let node = BasicNode::new(connstr.cloned().unwrap_or_default());
        let voters = BTreeMap::from([(raft_id(id), node)]);
        member.raft.initialize(voters).await.map_err(RaftError::storage)?;
        let deadline = Instant::now() + self.surroundings.timing.proposal;
        match member.through_leader(Request::Propose(command), deadline).await? {
            Response::Proposed { outcome: Outcome::Applied, .. } => Ok(()),
            other => Err(RaftError::malformed(format!("{other:?}"))),
        }
    }

    async fn adopt(&self, identity: Identity) -> Result<Response, RaftError> {
        let _changing = self.changing.lock().await;
        self.check_outside()?;
        self.check_data_directory(&identity)?;
        let member = self.restart(&identity).await?;
        if let Err(e) = self.write_identity(&identity) {
            member.stop(STOP_TIMEOUT).await;
            self.remove_log()?;
            return Err(e);
        }
        self.admit(member);
        Ok(Response::Done)
    }

    /// See [`Request::Recollect`].
    fn recollect(&self) -> Result<Response, RaftError> {
        let (index, decided) = match self.participation() {
            Participation::Member(member) => member.decided(),
            Participation::Newcomer(newcomer) | Participation::Fenced(newcomer, _) => {
                newcomer.file.decided().map_err(RaftError::storage)?
            }
            Participation::Outside | Participation::Stopped(_) => return Err(self.refusal()),
        };
        Ok(Response::Decided { index, decided: Box::new(decided) })
    }

    /// See [`Request::Restore`]. What is new is made in a folder of its own, which counts from
    /// the moment when there is an identity in it.
    async fn restore(
        &self,
        identity: Identity,
        decided: Option<Box<Decided>>,
    ) -> Result<Response, RaftError> {
        let _changing = self.changing.lock().await;
        self.check_data_directory(&identity)?;
        if let Participation::Member(member) = self.participation() {
            member.stop(STOP_TIMEOUT).await;
        }
        self.set_participation(Participation::Outside);
        match self.begin_restored(&identity, decided).await {
            Ok(member) => {
                self.admit(member);
                Ok(Response::Done)
            }
            Err(e) => {
                // The next start finds what was there before.
                self.failed(format!("the metadata log could not be reinitialized: {e}"));
                Err(e)
            }
        }
    }

    async fn begin_restored(
        &self,
        identity: &Identity,
        decided: Option<Box<Decided>>,
    ) -> Result<Arc<Member>, RaftError> {
        let (dir, surroundings) = (&self.surroundings.dir, &self.surroundings);
        let new = restore_folder::begin(dir).map_err(RaftError::storage)?;
        let newcomer = Newcomer::open_in(&new, identity.clone(), surroundings, &self.announcer)?;
        let member = Member::start(&newcomer, surroundings).await?;
        let begun = match decided {
            Some(decided) => self.begin_log(&member, MetadataCommand::Restore(decided)).await,
            None => Ok(()),
        };
        let finished = begun.and_then(|()| {
            identity_file::write(&new, identity).map_err(RaftError::storage)?;
            restore_folder::finish(dir).map_err(RaftError::storage)
        });
        match finished {
            Ok(()) => Ok(member),
            Err(e) => {
                member.stop(STOP_TIMEOUT).await;
                Err(e)
            }
        }
    }

    /// Runs Raft without what this node knew of the log.
    async fn restart(&self, identity: &Identity) -> Result<Arc<Member>, RaftError> {
        self.remove_log()?;
        let newcomer = Newcomer::open(identity.clone(), &self.surroundings, &self.announcer)?;
        Member::start(&newcomer, &self.surroundings).await
    }

    async fn forget(&self, cluster_id: &ClusterId) -> Result<Response, RaftError> {
        let _changing = self.changing.lock().await;
        let member = self.member_of(cluster_id)?;
        if member.is_initialized() {
            return Err(RaftError::LogReceived);
        }
        self.dismiss(&member).await
    }

    async fn leave(&self, cluster_id: &ClusterId) -> Result<Response, RaftError> {
        let _changing = self.changing.lock().await;
        if let Participation::Fenced(newcomer, _) = self.participation() {
            check_cluster(&newcomer.identity.cluster_id, cluster_id)?;
            return self.forget_everything();
        }
        let member = self.member_of(cluster_id)?;
        self.dismiss(&member).await
    }

    fn admit(&self, member: Arc<Member>) {
        self.announcer.send(Event::Adopted((*member.identity).clone()));
        member.announce(&self.announcer);
        member.start_supervision(&self.announcer);
        self.set_participation(Participation::Member(member));
    }

    async fn dismiss(&self, member: &Member) -> Result<Response, RaftError> {
        // From here on nothing is accepted, not even if removing the files
        // fails: a restart finds the identity then and the node is back.
        self.set_participation(Participation::Outside);
        member.stop(STOP_TIMEOUT).await;
        self.forget_everything()
    }

    fn forget_everything(&self) -> Result<Response, RaftError> {
        self.set_participation(Participation::Outside);
        identity_file::remove(&self.surroundings.dir).map_err(RaftError::storage)?;
        self.remove_log()?;
        self.announcer.send(Event::Left);
        Ok(Response::Done)
    }

    fn stopped(&self, reason: String) {
        self.announcer.log(Level::Warning, format!("metadata log not started: {reason}"));
        self.announcer.send(Event::Stopped(reason.clone()));
        self.set_participation(Participation::Stopped(reason));
    }

    fn participation(&self) -> Participation {
        self.participation.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_participation(&self, participation: Participation) {
        *self.participation.write().unwrap_or_else(PoisonError::into_inner) = participation;
    }

    /// Why this server takes no part.
    fn refusal(&self) -> RaftError {
        self.member().err().unwrap_or(RaftError::NotMember)
    }

    fn member(&self) -> Result<Arc<Member>, RaftError> {
        match self.participation() {
            Participation::Outside => Err(RaftError::NotMember),
            Participation::Newcomer(newcomer) => {
                Err(RaftError::Unrecognised { node: newcomer.identity.node_id })
            }
            Participation::Member(member) => Ok(member),
            Participation::Fenced(_, reason) => Err(reason),
            Participation::Stopped(reason) => Err(RaftError::Stopped { reason }),
        }
    }

    fn member_of(&self, cluster_id: &ClusterId) -> Result<Arc<Member>, RaftError> {
        let member = self.member()?;
        check_cluster(&member.identity.cluster_id, cluster_id)?;
        Ok(member)
    }

    fn check_outside(&self) -> Result<(), RaftError> {
        match self.member() {
            Ok(member) => Err(RaftError::AlreadyMember {
                cluster_id: member.identity.cluster_id.clone(),
                node_id: member.identity.node_id,
            }),
            Err(RaftError::NotMember) => Ok(()),
            Err(e) => Err(e),
        }
    }

    fn check_data_directory(&self, identity: &Identity) -> Result<(), RaftError> {
        let (ours, theirs) = (self.surroundings.system_identifier, identity.system_identifier);
        if ours == theirs { Ok(()) } else { Err(RaftError::WrongDataDirectory { ours, theirs }) }
    }

    fn write_identity(&self, identity: &Identity) -> Result<(), RaftError> {
        identity_file::write(&self.surroundings.dir, identity).map_err(RaftError::storage)
    }

    fn remove_log(&self) -> Result<(), RaftError> {
        StoreFile::remove(&self.surroundings.dir).map_err(RaftError::storage)
    }
}

fn check_cluster(ours: &ClusterId, theirs: &ClusterId) -> Result<(), RaftError> {
    let (ours, theirs) = (ours.clone(), theirs.clone());
    if ours == theirs { Ok(()) } else { Err(RaftError::WrongCluster { ours, theirs }) }
}

/// Runs Raft once the others have recognised this node, or given its place to this copy.
/// Until then servers that want to join or leave are refused.
async fn introduce(service: Arc<Service>, newcomer: Arc<Newcomer>) {
    let recognised = newcomer.be_recognised(&service.surroundings, &service.announcer).await;
    let changing = service.changing.lock().await;
    if !matches!(service.participation(), Participation::Newcomer(it) if Arc::ptr_eq(&it, &newcomer))
    {
        // The server is a member of another cluster by now.
        return;
    }
    let reason = match recognised {
        Ok(Recognised::AsNode) => {
            return match Member::start(&newcomer, &service.surroundings).await {
                Ok(member) => service.admit(member),
                Err(e) => service.failed(e.to_string()),
            };
        }
        Ok(Recognised::AsCopy) => return replace_node(&service, newcomer).await,
        Err(reason) => reason,
    };
    let is_final = matches!(reason, RaftError::Removed { .. });
    service.fenced(newcomer.clone(), reason);
    drop(changing);
    let on_refusal = |reason: Option<RaftError>| {
        let is_fenced = service.is_fenced(&newcomer);
        if let Some(reason) = reason.filter(|_| is_fenced) {
            service.fenced(newcomer.clone(), reason);
        }
        is_fenced
    };
    if is_final || !newcomer.be_taken_back(on_refusal).await {
        return;
    }
    let _changing = service.changing.lock().await;
    if service.is_fenced(&newcomer) {
        replace_node(&service, newcomer).await;
    }
}

/// Continues as the node, with an empty log.
async fn replace_node(service: &Arc<Service>, newcomer: Arc<Newcomer>) {
    let noted = (service.surroundings.server.taken_back)().map_err(RaftError::storage);
    let begun = match noted {
        Ok(()) => service.restart(&newcomer.identity).await,
        Err(e) => Err(e),
    };
    match begun {
        Ok(member) => {
            service.admit(member.clone());
            tokio::spawn(newcomer.receive_log(member));
        }
        Err(e) => service.failed(e.to_string()),
    }
}
