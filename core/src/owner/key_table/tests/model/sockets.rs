//! The model's sockets: they pause when their key leaves, and close once it has a copy.

use super::store::StoreWork;
use super::{KEYS, Work, World, named};
use crate::model::generation::Generation;
use crate::owner::key_table::{KeyLimit, KeyRight, SocketStep};

/// The socket of a key. The application drops the key's state when the gate closes it.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Socket {
    None,
    /// It has a guard of the ownership with this token.
    Open(Option<Generation>),
    Paused,
    Closing,
}

impl World {
    pub(super) fn begin_snapshot(&mut self, me: usize) {
        let task = &mut self.tasks[me];
        if self.store.is_some() {
            let key = task.table.next_snapshot().map(|key| key.hash.0 as usize);
            task.in_flight.extend(key.map(StoreWork::Snapshot).map(Work::Store));
        } else if let Some(key) = task.table.next_snapshot() {
            let export = task.export(&key);
            task.in_flight.push(Work::Snapshot { key, export });
        }
    }

    /// Only a gate pauses sockets. One key has none, so that moves without them stay frequent.
    pub(super) fn advance_socket(&mut self, me: usize) {
        let key = 1 + self.below(KEYS - 1);
        let right = self.right(me, key);
        let has_store = self.store.is_some();
        let is_gate = match &self.store {
            Some(store) => store.is_gate,
            None => matches!(self.limit, KeyLimit::Evict { .. }),
        };
        let task = &mut self.tasks[me];
        let token = task.announced[key];
        let stays = right == KeyRight::Owned && task.known.keys[key].moving_since.is_none();
        self.tasks[me].sockets[key] = match task.sockets[key] {
            Socket::None if is_gate && stays && task.table.enter(self.now, &named(key)) => {
                if has_store && task.table.load(&named(key), token.unwrap()) != Ok(true) {
                    task.table.leave(self.now, &named(key));
                    return;
                }
                Socket::Open(token)
            }
            Socket::None => Socket::None,
            // With a store, its messages are like the requests that the model has anyway.
            Socket::Open(held)
                if has_store && stays && held == token && !task.table.is_void(&named(key)) =>
            {
                return;
            }
            Socket::Open(held) if !has_store && stays && held == token => {
                self.serve(me, key, token);
                Socket::Open(token)
            }
            Socket::Open(_) => {
                task.table.pause_socket(&named(key));
                Socket::Paused
            }
            Socket::Paused => {
                match task.table.next_socket_step(self.now, &named(key), right, task.conditions) {
                    SocketStep::Wait => Socket::Paused,
                    SocketStep::Resume => Socket::Open(token),
                    SocketStep::Close => Socket::Closing,
                }
            }
            Socket::Closing => {
                match &mut self.store {
                    Some(store) => task.application.put(key, store.add_wrong_write(key)),
                    None => drop(task.application.memory.remove(&key)),
                }
                task.table.end_pause(&named(key));
                task.table.leave(self.now, &named(key));
                Socket::None
            }
        };
    }
}
