//! Tests of when the client logs in.

use kvstore_protocol::client::users::{AuthError, Proof, Secret};

use super::*;

impl Script {
    fn with_user() -> Self {
        let mut script = Self::new(&[A]);
        script.dispatcher.set_user("alice".into(), Secret::new("password"), [0; 32]);
        script
    }

    /// Makes a read with a timeout of 50 ms, which the node rejects for lack of a user. Returns
    /// whether the dispatcher sends a login immediately.
    fn short_read_starts_a_login(&mut self) -> bool {
        let body = RequestBody::Get { key: Bytes::from_static(b"k"), stale: false };
        self.dispatcher.begin(self.now, self.now + Duration::from_millis(50), body);
        if self.pull().contains("dial") {
            self.server_hello_of(A, &[A]);
            self.pull();
        }
        self.rejected(A, AuthError::NoUser.into());
        self.pull();
        matches!(self.sent[A], Some(Request { body: RequestBody::LogIn { .. }, .. }))
    }

    /// Begins a call, and returns the proof of its first attempt.
    fn proof_for(&mut self, body: RequestBody) -> Option<Proof> {
        self.dispatcher.begin(self.now, self.now + Duration::from_secs(5), body);
        if self.pull().contains("dial") {
            self.server_hello_of(A, &[A]);
            self.pull();
        }
        self.latest_proof()
    }

    fn latest_proof(&self) -> Option<Proof> {
        self.sent[A].as_ref().unwrap().options.requester.proof.clone()
    }

    /// Responds to the latest request, and expects that this ends its call.
    fn serve_history(&mut self) {
        assert_eq!(self.sent[A].as_ref().unwrap().body, RequestBody::History);
        self.respond(A, 10, ResponseBody::History(Default::default(), Default::default()));
        assert_eq!(self.pull(), "done");
    }

    /// Advances the clock by `millis`, and expects that the read has failed by then.
    fn fail_read_after(&mut self, millis: u64) {
        self.advance(millis);
        assert!(self.pull().ends_with("failed"));
        self.pull();
    }
}

#[test]
fn login_outlasts_a_short_call_but_is_repeated_if_its_response_is_lost() {
    let mut script = Script::with_user();
    assert!(script.short_read_starts_a_login());
    script.fail_read_after(60);
    assert!(!script.short_read_starts_a_login());
    script.fail_read_after(2_000);
    assert!(script.short_read_starts_a_login());
}

#[test]
fn login_that_times_out_does_not_end_the_pause_after_wrong_passwords() {
    let mut script = Script::with_user();
    // Five failures raise the pause to 2.5 s.
    for _ in 0..5 {
        assert!(script.short_read_starts_a_login());
        script.rejected(A, AuthError::WrongPassword.into());
        script.fail_read_after(2_500);
    }
    assert!(script.short_read_starts_a_login());
    script.fail_read_after(2_100);
    assert!(!script.short_read_starts_a_login());
}

#[test]
fn history_logs_in_only_if_authentication_is_on_and_status_never_does() {
    let mut script = Script::with_user();
    // A node serves this proof while authentication is off.
    assert_eq!(script.proof_for(RequestBody::History), Some(Proof::Missing));
    script.serve_history();

    script.proof_for(RequestBody::History);
    script.rejected(A, AuthError::NoUser.into());
    script.pull();
    let RequestBody::LogIn { token, .. } = script.sent[A].clone().unwrap().body else {
        panic!("the client has not logged in");
    };
    script.written(A, 10, false);
    script.pull();
    assert_eq!(script.latest_proof(), Some(Proof::Token(token.clone())));
    script.serve_history();

    assert_eq!(script.proof_for(RequestBody::History), Some(Proof::Token(token)));
    script.serve_history();
    assert_eq!(script.proof_for(RequestBody::Status), None);
}

#[test]
fn history_is_anonymous_for_a_client_without_a_user_and_for_a_proxy() {
    assert_eq!(Script::new(&[A]).proof_for(RequestBody::History), None);
    let mut script = Script::with_user();
    script.dispatcher.become_proxy(None);
    assert_eq!(script.proof_for(RequestBody::History), None);
}

#[test]
fn history_is_anonymous_if_the_node_takes_no_users_from_certificates() {
    let mut script = Script::new(&[A]);
    script.dispatcher.set_certified_name(Some("alice".into()));
    script.proof_for(RequestBody::History);
    script.rejected(A, AuthError::NoUser.into());
    script.pull();
    assert_eq!(script.latest_proof(), Some(Proof::Certificate("alice".into())));
    script.respond(A, 10, ResponseBody::Denied("why".into()));
    script.pull();
    assert_eq!(script.latest_proof(), None);
    script.serve_history();
    assert!(script.dispatcher.login.anonymous.is_empty());
}
