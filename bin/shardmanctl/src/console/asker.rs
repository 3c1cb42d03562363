//! The console's sessions with a node. They are opened on demand and reopened when lost, with another node if need be.

use std::time::Duration;

use tls::driver::Config;
use tokio::sync::Mutex;

use super::questions::Question;
use crate::connect;
use crate::inspect::Member;

const OTHERS: &str = "SELECT connstr FROM shardman.nodes WHERE state = 'active' ORDER BY id";

/// Asks one node after the other until one answers.
pub struct Asker {
    named: Config,
    timeout: Duration,
    /// The addresses of the other nodes, according to the node that was asked last.
    others: Mutex<Vec<Config>>,
    quick: Mutex<Option<Member>>,
    slow: Mutex<Option<Member>>,
}

impl Asker {
    /// Connects to the node that was named: a mistake in the address shows at once.
    pub async fn start(named: Config, timeout: Duration) -> anyhow::Result<Asker> {
        let asker = Asker {
            named: named.clone(),
            timeout,
            others: Mutex::default(),
            quick: Mutex::default(),
            slow: Mutex::default(),
        };
        let member = asker.greet(named).await?;
        *asker.quick.lock().await = Some(member);
        Ok(asker)
    }

    /// Runs the query of `question` and returns its result as JSON.
    pub async fn ask(&self, question: &Question) -> anyhow::Result<String> {
        let lane = if question.is_slow { &self.slow } else { &self.quick };
        let mut session = lane.lock().await;
        let member = match session.take() {
            Some(member) if !member.is_closed() => member,
            _ => self.connect().await?,
        };
        // A session whose query timed out is not used again.
        let row = member.one(&question.statement()).await?;
        *session = Some(member);
        Ok(row.try_get(0)?)
    }

    async fn connect(&self) -> anyhow::Result<Member> {
        let first = match self.greet(self.named.clone()).await {
            Ok(member) => return Ok(member),
            Err(error) => error,
        };
        let others = self.others.lock().await.clone();
        for other in others {
            if let Ok(member) = self.greet(other).await {
                return Ok(member);
            }
        }
        Err(first)
    }

    async fn greet(&self, config: Config) -> anyhow::Result<Member> {
        let member = Member::open(config, self.timeout).await?;
        let mut others = Vec::new();
        for row in member.rows(OTHERS).await? {
            let address = connect::parse(row.try_get(0)?)?;
            others.push(connect::as_user_of(&self.named, address));
        }
        *self.others.lock().await = others;
        Ok(member)
    }
}
