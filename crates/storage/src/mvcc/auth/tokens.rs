//! The table of simple auth tokens, keyed by the token string. Tokens are not part of the
//! replicated state: a member loses them when it restarts, and a snapshot contains none. Commands
//! add and remove tokens. The caller passes the current time, because applying commands must not
//! depend on a clock.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::Auth;

/// Maximum number of stored tokens. At this limit the least recently used token is evicted, and its
/// user has to log in again.
const TOKENS_MAX: usize = 100_000;

/// Value of `last_used` for a token that was never used. The lifetime of such a token starts at the
/// next call of `expire`.
const NEVER_USED: u64 = u64::MAX;

struct Token {
    user: String,
    /// Time of the last use, by the caller's clock. Unit: milliseconds.
    last_used: u64,
}

/// All simple auth tokens that this member accepts.
#[derive(Default)]
pub(crate) struct Tokens(Mutex<HashMap<String, Token>>);

impl Tokens {
    pub(crate) fn add(&self, token: String, user: String) {
        let mut tokens = self.0.lock();
        if tokens.len() >= TOKENS_MAX {
            let oldest = tokens.iter().min_by_key(|(_, token)| token.last_used);
            if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
                tokens.remove(&oldest);
            }
        }
        tokens.insert(token, Token { user, last_used: NEVER_USED });
    }

    pub(crate) fn remove_user(&self, user: &str) {
        self.0.lock().retain(|_, token| token.user != user);
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Removes the tokens that become invalid when the auth state `old` is replaced by `new`: those
    /// of users who were deleted or changed their password, or all tokens if authentication is now
    /// disabled.
    pub(crate) fn carry_over(&self, old: &Auth, new: &Auth) {
        let is_unchanged = |name: &str| match (old.user(name), new.user(name)) {
            (Ok(old), Ok(new)) => old.password == new.password,
            _ => false,
        };
        self.0.lock().retain(|_, token| new.is_enabled && is_unchanged(&token.user));
    }

    /// Returns the user of a token, and restarts the lifetime of the token.
    pub(crate) fn use_token(&self, token: &str, now: u64) -> Option<String> {
        let mut tokens = self.0.lock();
        let found = tokens.get_mut(token)?;
        found.last_used = now;
        Some(found.user.clone())
    }

    /// Removes the tokens that have not been used for `ttl` milliseconds.
    pub(crate) fn expire(&self, now: u64, ttl: u64) {
        self.0.lock().retain(|_, token| {
            if token.last_used == NEVER_USED {
                token.last_used = now;
            }
            token.last_used.saturating_add(ttl) >= now
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_expire_unless_they_are_used() {
        let tokens = Tokens::default();
        tokens.add("a.1".to_owned(), "ann".to_owned());
        tokens.expire(1000, 300);
        assert_eq!(tokens.use_token("a.1", 1300).as_deref(), Some("ann"));
        tokens.expire(1600, 300);
        assert!(tokens.use_token("a.1", 1600).is_some(), "its time is not over yet");
        tokens.expire(1901, 300);
        assert_eq!(tokens.use_token("a.1", 1901), None);
    }

    #[test]
    fn removing_a_user_removes_all_its_tokens() {
        let tokens = Tokens::default();
        for (token, user) in [("a.1", "ann"), ("b.2", "bob"), ("c.3", "ann")] {
            tokens.add(token.to_owned(), user.to_owned());
        }
        tokens.remove_user("ann");
        assert_eq!(tokens.use_token("a.1", 1), None);
        assert_eq!(tokens.use_token("b.2", 1).as_deref(), Some("bob"));
        tokens.clear();
        assert_eq!(tokens.use_token("b.2", 1), None);
    }

    #[test]
    fn the_least_recently_used_token_is_dropped_at_the_limit() {
        let tokens = Tokens::default();
        tokens.add("old".to_owned(), "ann".to_owned());
        assert!(tokens.use_token("old", 5).is_some());
        for number in 1..TOKENS_MAX {
            tokens.add(number.to_string(), "bob".to_owned());
        }
        assert!(tokens.use_token("old", 6).is_some(), "there was room");
        tokens.add("new".to_owned(), "bob".to_owned());
        assert_eq!(tokens.0.lock().len(), TOKENS_MAX);
        assert!(tokens.use_token("old", 7).is_none() && tokens.use_token("new", 7).is_some());
    }
}
