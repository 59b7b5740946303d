//! The faults that a test can plant between the controller and the rules, so that a sound controller looks faulty.

use serde_json::Value;

use crate::api::{CLUSTER, Message, Reply};
use crate::member::Notification;
use crate::model::Model;
use crate::timeline::Person;
use crate::world::World;

#[derive(Clone, Copy, Debug)]
pub enum Forgery {
    /// Changes each request whose path has this ending, before the controller gets it.
    Request(&'static str, fn(&mut Message)),
    /// Changes the body of each reply whose path has this ending.
    Body(&'static str, fn(&mut Value)),
    /// The same for the whole reply.
    Reply(&'static str, fn(&mut Reply)),
    /// Changes each plan that is read.
    Plan(fn(&mut Value)),
    /// Drops the notifications of this type.
    Silence(&'static str),
    /// Changes the notifications that have just arrived.
    Inbox(fn(&mut Vec<Notification>)),
    /// Sends a method, a path below the cluster and a body, of which the rules know nothing.
    Call(&'static str, &'static str, &'static str),
    /// Changes the servers without an event.
    Servers(fn(&mut Model)),
}

impl Forgery {
    pub fn change_request(&self, message: &mut Message) {
        if let Self::Request(ending, change) = self
            && message.path.ends_with(ending)
        {
            change(message);
        }
    }

    pub fn change_reply(&self, path: &str, reply: &mut Reply) {
        match self {
            Self::Body(ending, change) if path.ends_with(ending) && reply.is_success() => change(&mut reply.body),
            Self::Reply(ending, change) if path.ends_with(ending) => change(reply),
            Self::Plan(change) if reply.body.get("digest").is_some() => change(&mut reply.body),
            _ => {}
        }
    }

    pub fn change_inbox(&self, notifications: &mut Vec<Notification>) {
        match self {
            Self::Silence(kind) => notifications.retain(|notification| notification.kind != *kind),
            Self::Inbox(change) => change(notifications),
            _ => {}
        }
    }
}

impl World {
    pub async fn forge(&self, forgeries: &[Forgery]) {
        for forgery in forgeries {
            match forgery {
                Forgery::Call(method, path, body) => {
                    let body = body.parse().expect("the body is JSON");
                    self.member
                        .api
                        .send(Person::Admin, method, &format!("{CLUSTER}{path}"), &body)
                        .await
                        .require_success();
                }
                Forgery::Servers(change) => self.servers.change(change),
                _ => self.member.api.forgeries.borrow_mut().push(*forgery),
            }
        }
    }
}
