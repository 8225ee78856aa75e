//! The logins of the status page. etcd's API cannot revoke a single auth token, so the browser never
//! receives one. This member keeps the auth token, and gives the browser a random page token instead.
//! A logout deletes the page token, which works for simple and signed tokens, and needs no quorum.

use std::collections::HashMap;
use std::time::Instant;

use kelson_api::Error;
use parking_lot::Mutex;

use crate::auth::authenticator::random_word;

/// The maximum number of logins. At this limit, a new login ends the least recently used one.
const LOGINS_MAX: usize = 1000;

struct Login {
    auth_token: String,
    last_used: Instant,
}

/// The logins at this member, by page token.
#[derive(Default)]
pub(super) struct Logins(Mutex<HashMap<String, Login>>);

impl Logins {
    /// Stores an auth token, and returns its new page token.
    ///
    /// # Errors
    /// `AuthFailed` if the system has no random numbers.
    pub(super) fn begin(&self, auth_token: String) -> Result<String, Error> {
        let page_token = random_word()?;
        let mut logins = self.0.lock();
        if logins.len() >= LOGINS_MAX
            && let Some(oldest) =
                logins.iter().min_by_key(|(_, login)| login.last_used).map(|(key, _)| key.clone())
        {
            logins.remove(&oldest);
        }
        logins.insert(page_token.clone(), Login { auth_token, last_used: Instant::now() });
        Ok(page_token)
    }

    /// Returns the auth token of a page token. The caller must still check that it is valid.
    pub(super) fn auth_token(&self, page_token: &str) -> Option<String> {
        let mut logins = self.0.lock();
        let login = logins.get_mut(page_token)?;
        login.last_used = Instant::now();
        Some(login.auth_token.clone())
    }

    pub(super) fn end(&self, page_token: &str) {
        self.0.lock().remove(page_token);
    }
}
