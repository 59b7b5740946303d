//! A simulated operator that adds, promotes, removes and replaces members and transfers leadership during faults.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::Method;
use rand::RngExt;
use serde_json::json;
use tokio::time::sleep;

use super::clients::Client;
use super::member::{Machine, is_set};

/// Removals leave at least this many voters.
const VOTERS_MIN: usize = 2;
const VOTERS_MAX: usize = 5;

/// An item of `GET /v1/members`.
struct Member {
    id: u64,
    address: String,
    is_voter: bool,
}

impl Client {
    /// Changes the membership until healing, then removes destroyed members.
    pub async fn change_membership(mut self) {
        let mut spare: Vec<Arc<Machine>> =
            self.shared.machines.iter().filter(|machine| !machine.is_active()).cloned().collect();
        // Destroying a member is safe only if no earlier change can still take effect.
        let mut outcomes_known = true;
        let mut first = true;
        while !self.shared.healed() {
            // Most runs have time for only one change, so the first is an addition or a removal.
            let choices = if std::mem::take(&mut first) { 0..7 } else { 0..10 };
            outcomes_known &= match self.rng.random_range(choices) {
                0..4 => self.add_voter(&mut spare).await,
                4..7 => self.remove_random().await,
                7..9 if outcomes_known && !spare.is_empty() => self.replace(&mut spare).await,
                _ => self.transfer().await,
            };
            self.pause(250).await;
        }
        *self.shared.kill_target.lock().unwrap() = None;
        while !self.shared.stopped() && !self.remove_dead().await {
            self.pause(100).await;
        }
        self.shared.membership_done.store(true, Ordering::Relaxed);
    }

    /// Returns the members, or an empty list if the request fails.
    async fn list_members(&mut self) -> Vec<Member> {
        let Some(response) = self.get("/v1/members").await else { return Vec::new() };
        let items = response.json["items"].as_array().cloned().unwrap_or_default();
        let listed = items.iter().map(|item| Member {
            id: item["id"].as_u64().expect("a number"),
            address: item["peer_address"].as_str().expect("an address").to_owned(),
            is_voter: item["role"] == "voter",
        });
        listed.collect()
    }

    /// Adds and promotes a member. Returns whether the outcome is known.
    async fn add_voter(&mut self, spare: &mut Vec<Arc<Machine>>) -> bool {
        let voters = self.list_members().await.iter().filter(|member| member.is_voter).count();
        if voters == 0 || voters >= VOTERS_MAX {
            return true;
        }
        let Some(machine) = spare.pop() else { return true };
        let add = json!({"peer_address": machine.address()}).to_string();
        let Some(response) = self.send_with_retries(Method::POST, "/v1/members", &[], &add).await else { return false };
        if response.status != 201 {
            return true;
        }
        let id = response.number("member_id");
        self.shared.with_oracle(|oracle| {
            oracle.event(&format!("host {} may join as member {id}", machine.number));
            oracle.record_added_member(id);
        });
        let token = response.json["token"].as_str().expect("a token").to_owned();
        *machine.join_token.lock().unwrap() = Some(token);
        self.shared.members.lock().unwrap().push(machine.number);
        for _ in 0..40 {
            if machine.join.lock().unwrap().is_some() {
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
        for _ in 0..6 {
            match self.send_with_retries(Method::POST, &format!("/v1/members/{id}/promote"), &[], "").await {
                Some(response) if response.status == 200 => {
                    self.shared.with_oracle(|oracle| {
                        oracle.event(&format!("member {id} promoted"));
                        oracle.counts.promoted += 1;
                    });
                    return true;
                }
                Some(_) => self.pause(150).await,
                None => return false,
            }
        }
        true
    }

    /// Removes a random member, possibly the leader. Returns whether the outcome is known.
    async fn remove_random(&mut self) -> bool {
        let listed = self.list_members().await;
        if listed.iter().filter(|member| member.is_voter).count() <= VOTERS_MIN {
            return true;
        }
        let target = &listed[self.rng.random_range(0..listed.len())];
        self.remove(target).await.is_some()
    }

    /// Returns whether the member is now removed, or `None` if the outcome is unknown.
    async fn remove(&mut self, target: &Member) -> Option<bool> {
        let machine =
            self.shared.machines.iter().find(|machine| machine.address() == target.address).expect("a host").clone();
        machine.removal_requested.store(true, Ordering::Relaxed);
        let path = format!("/v1/members/{}", target.id);
        let status = self.send_with_retries(Method::DELETE, &path, &[], "").await?.status.as_u16();
        self.shared.with_oracle(|oracle| oracle.event(&format!("removal of member {} returned {status}", target.id)));
        if status == 200 {
            self.shared.members.lock().unwrap().retain(|number| *number != machine.number);
            self.shared.with_oracle(|oracle| oracle.counts.removed += 1);
        }
        Some(matches!(status, 200 | 404))
    }

    /// Destroys a voter when that is safe, removes it and adds a replacement.
    async fn replace(&mut self, spare: &mut Vec<Arc<Machine>>) -> bool {
        let listed = self.list_members().await;
        let voters: Vec<&Member> = listed.iter().filter(|member| member.is_voter).collect();
        if voters.len() <= VOTERS_MIN {
            return true;
        }
        let target = voters[self.rng.random_range(0..voters.len())];
        let machine =
            self.shared.machines.iter().find(|machine| machine.address() == target.address).expect("a host").clone();
        *self.shared.kill_target.lock().unwrap() = Some(machine.number);
        for _ in 0..15 {
            sleep(Duration::from_millis(40)).await;
            if is_set(&machine.dead) {
                break;
            }
        }
        *self.shared.kill_target.lock().unwrap() = None;
        if !is_set(&machine.dead) {
            return true;
        }
        while !self.shared.healed() && self.remove(target).await != Some(true) {
            self.pause(200).await;
        }
        self.add_voter(spare).await
    }

    async fn transfer(&mut self) -> bool {
        let listed = self.list_members().await;
        if let Some(member) = listed.get(self.rng.random_range(0..listed.len().max(1))) {
            let path = format!("/v1/members/{}/transfer-leadership", member.id);
            self.send_with_retries(Method::POST, &path, &[], "").await;
        }
        true
    }

    /// Removes one destroyed member. Returns true if there was none left to remove.
    async fn remove_dead(&mut self) -> bool {
        let listed = self.list_members().await;
        let dead = |member: &&Member| {
            self.shared.machines.iter().any(|machine| is_set(&machine.dead) && machine.address() == member.address)
        };
        let dead = listed.iter().find(dead);
        match dead {
            Some(member) => {
                self.remove(member).await;
                false
            }
            None => !listed.is_empty(),
        }
    }
}
