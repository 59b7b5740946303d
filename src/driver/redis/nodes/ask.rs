//! One server, and what it is asked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value};
use tokio::time::{Instant, sleep};

use super::super::link::{Link, LinkError, Refusal, Reply};
use super::super::links::Links;
use super::super::value::{bytes, command, field, list, text};
use super::facts;
use crate::domain::Address;
use crate::driver::nodes::{Answer, Depth, Facts, Mandate, NodesError};
use crate::nodes_text::{self, Role, View};

/// How long a server may take to answer one question, where nothing less is said.
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// How long a server may take to meet another one, and the pause between two looks.
const MEETING: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A server at an address.
pub(super) struct Server<'a> {
    links: &'a Links,
    address: &'a Address,
    /// How long it may take to answer one question.
    within: Duration,
}

impl<'a> Server<'a> {
    pub const fn new(links: &'a Links, address: &'a Address) -> Self {
        Self { links, address, within: ANSWER_TIME }
    }

    /// The same with less time for a question. Who gives up before it is over leaves a dead connection to those after him.
    pub const fn within(self, within: Duration) -> Self {
        Self { within, ..self }
    }

    /// A connection to it, kept for the next question.
    pub async fn link(&self) -> Result<Arc<Link>, NodesError> {
        let link = self.links.shared_at(None, &self.address.host, self.address.port).await;
        link.map_err(|error| told(&error))
    }

    fn answered(&self, reply: Result<Reply, LinkError>, words: &[&str]) -> Result<Value, NodesError> {
        reply
            .map_err(|error| told(&error))?
            .map_err(|refusal| NodesError::Refused(format!("{} answered to {}: {refusal}", self.address, shown(words))))
    }

    /// One command that changes something: as the user of the leader's term, where there is one, and only while it leads.
    /// `place`: where the tests of the whole controller stop before it.
    pub async fn order(&self, mandate: &Mandate, words: &[&str], place: &'static str) -> Result<Value, NodesError> {
        self.carry(mandate, &command(words), words, place).await
    }

    /// The functions that it has (Redis 7.0 on); none where it has none.
    pub async fn functions(&self) -> Result<Option<Vec<u8>>, NodesError> {
        const WORDS: [&str; 2] = ["FUNCTION", "DUMP"];
        let mut replies = self.pipeline(vec![command(&["INFO", "memory"]), command(&WORDS)]).await?.into_iter();
        let mut next = || replies.next().expect("a reply to each");
        // Who may not dump them need not where there are none.
        let info = next().ok();
        let info = info.as_ref().and_then(text);
        let has_some = info.is_none_or(|info| field(info, "number_of_libraries").is_some_and(|count| count != "0"));
        if !has_some {
            return Ok(None);
        }
        match next() {
            Ok(dump) => Ok(bytes(&dump).map(<[u8]>::to_vec)),
            Err(refusal) if refusal.passes() => {
                Err(NodesError::Unavailable(format!("{} answered to {}: {refusal}", self.address, shown(&WORDS))))
            }
            Err(refusal) => Err(NodesError::Refused(format!(
                "{} answered to {}: {refusal}; a new primary gets the functions of the others, and the controller's user needs +function|dump and +function|restore for it",
                self.address,
                shown(&WORDS)
            ))),
        }
    }

    /// Gives it functions. Those of its own by other names stay.
    pub async fn take_functions(&self, mandate: &Mandate, dump: &[u8]) -> Result<(), NodesError> {
        let words = ["FUNCTION", "RESTORE"];
        let mut restore = command(&words);
        restore.arg(dump).arg("REPLACE");
        match self.carry(mandate, &restore, &words, "before-functions").await {
            Err(NodesError::Refused(why)) if why.contains("NOREPLICAS") => Err(NodesError::Refused(format!(
                "{why}: CONFIG SET min-replicas-to-write 0 there until it has its replicas"
            ))),
            answer => answer.map(drop),
        }
    }

    async fn carry(
        &self,
        mandate: &Mandate,
        what: &Cmd,
        words: &[&str],
        place: &'static str,
    ) -> Result<Value, NodesError> {
        let mut again = true;
        loop {
            let link = self.links.shared_at(Some(&mandate.cluster), &self.address.host, self.address.port).await;
            let link = link.map_err(|error| told(&error))?;
            self.links.settings().failpoints.reach(place).await;
            mandate.holds().await?;
            match link.ask(what, ANSWER_TIME).await {
                // It was started anew since it was last commanded: what is said twice is as good as said once.
                Err(LinkError::Lost { .. }) if std::mem::take(&mut again) => {}
                reply => return self.answered(reply, words),
            }
        }
    }

    /// Many commands, and what it said to each.
    pub async fn pipeline(&self, commands: Vec<Cmd>) -> Result<Vec<Reply>, NodesError> {
        self.link().await?.pipeline(commands, self.within).await.map_err(|error| told(&error))
    }

    /// The text of `CLUSTER NODES`.
    pub async fn nodes_text(&self) -> Result<Vec<u8>, NodesError> {
        let link = self.link().await?;
        let reply = link.ask(&command(&["CLUSTER", "NODES"]), self.within).await.map_err(|error| told(&error))?;
        self.text_of(reply)
    }

    /// The cluster as it sees it.
    pub async fn view(&self) -> Result<View, NodesError> {
        let text = self.nodes_text().await?;
        self.view_of(&text)
    }

    /// Whether it calls the cluster whole; none where it does not tell.
    pub async fn serves(&self) -> Result<Option<bool>, NodesError> {
        let replies = self.pipeline(vec![command(&["CLUSTER", "INFO"])]).await?;
        Ok(replies.into_iter().next().and_then(serves))
    }

    /// What it sees, and how it stands.
    pub async fn answer(&self, depth: Depth) -> Result<Answer, NodesError> {
        if depth == Depth::Views {
            let questions = [&["CLUSTER", "NODES"], &["CLUSTER", "INFO"]].map(|words| command(words));
            let mut replies = self.pipeline(questions.into()).await?.into_iter();
            let mut next = || replies.next().expect("a reply to each");
            let text = self.text_of(next())?;
            let facts = Facts { serves: serves(next()), ..Facts::default() };
            return Ok(Answer { view: self.view_of(&text)?, facts });
        }
        let (text, facts) = self.whole().await?;
        Ok(Answer { view: self.view_of(&text)?, facts })
    }

    /// The same as [`Self::whole`], once it is meeting nobody: a node that it meets has an id of its own until then.
    pub async fn settled(&self) -> Result<(Vec<u8>, Facts), NodesError> {
        let deadline = Instant::now() + MEETING;
        loop {
            let (text, facts) = self.whole().await?;
            let meets = self.view_of(&text)?.nodes.iter().any(|node| node.role == Role::Handshake);
            if !meets || Instant::now() >= deadline {
                return Ok((text, facts));
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// The text of `CLUSTER NODES`, and how it stands.
    pub async fn whole(&self) -> Result<(Vec<u8>, Facts), NodesError> {
        let mut questions = vec![command(&["CLUSTER", "NODES"]), command(&["INFO"])];
        questions.extend(facts::SETTINGS.map(|name| command(&["CONFIG", "GET", name])));
        questions.push(command(&["CLUSTER", "INFO"]));
        questions.push(command(&["ACL", "WHOAMI"]));
        let mut replies = self.pipeline(questions).await?.into_iter();
        let mut next = || replies.next().expect("a reply to each");
        let nodes = self.text_of(next())?;
        let info =
            next().map_err(|refusal| NodesError::Refused(format!("{} answered to INFO: {refusal}", self.address)))?;
        let info = text(&info).ok_or_else(|| self.no("text to INFO"))?;
        let mut settings = BTreeMap::new();
        for name in facts::SETTINGS {
            // Where it may not be asked, or does not know the setting, nothing is known of it.
            if let Ok(value) = next()
                && let Some(value) = setting(&value)
            {
                settings.insert(name, value);
            }
        }
        let mut facts = facts::of(info, &settings);
        facts.serves = serves(next());
        let user = next();
        facts.acl_hidden = user.is_err();
        facts.user = user.ok().and_then(|value| text(&value).map(str::to_owned));
        if let Some(user) = facts.user.clone() {
            (facts.denied, facts.acl_hidden) = self.denied(&user).await?;
        }
        Ok((nodes, facts))
    }

    /// The commands of a move that a user may not give, empty where the server cannot tell; and whether he may not ask for them.
    async fn denied(&self, user: &str) -> Result<(Vec<String>, bool), NodesError> {
        let questions = facts::NEEDED.iter().map(|words| {
            let mut dry = command(&["ACL", "DRYRUN", user]);
            for word in words.split(' ') {
                dry.arg(word);
            }
            dry
        });
        let replies = self.pipeline(questions.collect()).await?;
        // Every call fails if the server has no ACL DRYRUN.
        let is_hidden = replies.iter().all(Result::is_err)
            || replies.iter().any(|reply| reply.as_ref().is_err_and(Refusal::denies));
        let denied = facts::NEEDED.iter().zip(replies).filter(|(_, reply)| match reply {
            Ok(value) => bytes(value).is_some_and(|said| said != b"OK"),
            Err(_) => false,
        });
        Ok((denied.map(|(words, _)| facts::command_of(words)).collect(), is_hidden))
    }

    pub fn view_of(&self, text: &[u8]) -> Result<View, NodesError> {
        let view = nodes_text::view(text, Some(&self.address.host));
        view.map_err(|error| NodesError::Refused(format!("what {} answers to CLUSTER NODES: {error}", self.address)))
    }

    fn text_of(&self, reply: Reply) -> Result<Vec<u8>, NodesError> {
        match reply {
            Ok(value) => bytes(&value).map(<[u8]>::to_vec).ok_or_else(|| self.no("text to CLUSTER NODES")),
            Err(refusal) if refusal.text().contains("cluster support disabled") => {
                Err(NodesError::Refused(format!("{} is not in cluster mode (cluster-enabled no)", self.address)))
            }
            Err(refusal) if refusal.code() == "NOAUTH" => {
                let why = "it asks for a password, and this controller is configured without one";
                Err(NodesError::Denied(format!("{}: {why} ({refusal})", self.address)))
            }
            Err(refusal) if refusal.is_loading() => {
                Err(NodesError::Loading(format!("{} is still loading its data ({refusal})", self.address)))
            }
            Err(refusal) if refusal.passes() => {
                Err(NodesError::Unavailable(format!("{} answered to CLUSTER NODES: {refusal}", self.address)))
            }
            Err(refusal) => {
                let why = format!("{} answered to CLUSTER NODES: {refusal}", self.address);
                Err(if refusal.denies() { NodesError::Denied(why) } else { NodesError::Refused(why) })
            }
        }
    }

    fn no(&self, what: &str) -> NodesError {
        NodesError::Refused(format!("{} gave no {what}: is it a Redis server?", self.address))
    }
}

/// Whether a server calls the cluster whole, by its answer to `CLUSTER INFO`.
fn serves(reply: Reply) -> Option<bool> {
    Some(field(text(&reply.ok()?)?, "cluster_state")? == "ok")
}

/// The value of a setting, as `CONFIG GET` gives it: a list of name and value, or a map.
fn setting(value: &Value) -> Option<String> {
    let value = match value {
        Value::Map(pairs) => &pairs.first()?.1,
        other => list(other)?.get(1)?,
    };
    text(value).map(str::to_owned)
}

fn shown(words: &[&str]) -> String {
    words.iter().take(2).copied().collect::<Vec<_>>().join(" ")
}

/// An error of a connection in the words of this room.
pub(super) fn told(error: &LinkError) -> NodesError {
    match error {
        other if other.passes() || *other == LinkError::SteppedDown => NodesError::Unavailable(error.to_string()),
        LinkError::Denied { .. } => NodesError::Denied(error.to_string()),
        _ => NodesError::Refused(error.to_string()),
    }
}
