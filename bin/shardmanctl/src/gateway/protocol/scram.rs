//! SCRAM-SHA-256 (RFC 5802) without the password.
//!
//! The gateway checks a client's proof against the role's verifier. A valid proof reveals the client key, with which the
//! gateway can then log in to every node that has the same verifier. The libraries' clients all need the password.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::{digest, hmac};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use postgres_protocol::authentication::sasl::{SCRAM_SHA_256, SCRAM_SHA_256_PLUS};

const BOUND: &str = "p=tls-server-end-point,,";

/// What `pg_authid.rolpassword` holds.
pub struct Verifier {
    iterations: u32,
    salt: String,
    stored_key: Vec<u8>,
    server_key: Vec<u8>,
}

impl Verifier {
    pub fn parse(stored: &str) -> Option<Verifier> {
        let (parameters, keys) = stored.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
        let ((iterations, salt), (stored, server)) =
            (parameters.split_once(':')?, keys.split_once(':')?);
        Some(Verifier {
            iterations: iterations.parse().ok()?,
            salt: salt.to_owned(),
            stored_key: BASE64.decode(stored).ok()?,
            server_key: BASE64.decode(server).ok()?,
        })
    }

    /// One that no proof matches, and that a client cannot tell from that of an existing role.
    pub fn for_nobody(user: &str, secret: &[u8]) -> Verifier {
        let salt = BASE64.encode(&sign(secret, user)[..16]);
        Verifier { iterations: 4096, salt, stored_key: Vec::new(), server_key: Vec::new() }
    }
}

/// What logs in as a role.
pub struct Keys {
    client_key: Vec<u8>,
    server_key: Vec<u8>,
}

/// The server's side of an exchange, after the client's first message.
pub struct Challenge {
    verifier: Verifier,
    client_first: String,
    /// The message for the client.
    pub server_first: String,
    /// What the client's final message must be, up to the proof.
    client_final: String,
}

impl Challenge {
    /// `end_point` is that of the gateway's certificate, if it has offered channel binding. `None` for a bad message.
    pub fn new(
        verifier: Verifier,
        mechanism: &[u8],
        message: &[u8],
        end_point: Option<&[u8]>,
        random: &[u8],
    ) -> Option<Challenge> {
        let message = std::str::from_utf8(message).ok()?;
        let (header, bound_to) = match (std::str::from_utf8(mechanism).ok()?, end_point) {
            (SCRAM_SHA_256_PLUS, Some(end_point)) => (BOUND, end_point),
            // A client that was offered channel binding and says that it was not is being deceived.
            (SCRAM_SHA_256, None) if message.starts_with('y') => ("y,,", &[][..]),
            (SCRAM_SHA_256, _) => ("n,,", &[][..]),
            _ => return None,
        };
        let client_first = message.strip_prefix(header)?;
        let nonce = client_first.strip_prefix("n=")?.split(',').nth(1)?.strip_prefix("r=")?;
        let nonce = format!("{nonce}{}", BASE64.encode(random));
        Some(Challenge {
            client_first: client_first.to_owned(),
            server_first: format!("r={nonce},s={},i={}", verifier.salt, verifier.iterations),
            client_final: final_without_proof(header, bound_to, &nonce),
            verifier,
        })
    }

    /// The keys and the last message for the client, if its proof is valid.
    pub fn check(self, message: &[u8]) -> Option<(Keys, String)> {
        let proof = message.strip_prefix(self.client_final.as_bytes())?.strip_prefix(b",p=")?;
        let Verifier { stored_key, server_key, .. } = self.verifier;
        let signed = [self.client_first, self.server_first, self.client_final].join(",");
        let client_key = xor(&BASE64.decode(proof).ok()?, &sign(&stored_key, &signed));
        verify_slices_are_equal(&sha256(&client_key), &stored_key).ok()?;
        let last = format!("v={}", BASE64.encode(sign(&server_key, &signed)));
        Some((Keys { client_key, server_key }, last))
    }
}

/// The client's side of an exchange with a node.
pub struct Response<'a> {
    keys: &'a Keys,
    /// That of the node's certificate, if the login is bound to it.
    end_point: Option<&'a [u8]>,
    nonce: String,
    server_final: Option<String>,
}

impl<'a> Response<'a> {
    pub fn new(keys: &'a Keys, end_point: Option<&'a [u8]>, random: &[u8]) -> Response<'a> {
        Response { keys, end_point, nonce: BASE64.encode(random), server_final: None }
    }

    pub fn mechanism(&self) -> &'static str {
        if self.end_point.is_some() { SCRAM_SHA_256_PLUS } else { SCRAM_SHA_256 }
    }

    fn header(&self) -> &'static str {
        if self.end_point.is_some() { BOUND } else { "n,," }
    }

    pub fn first(&self) -> String {
        format!("{}n=,r={}", self.header(), self.nonce)
    }

    /// The message with the proof; `None` if the node's message is bad.
    pub fn prove(&mut self, server_first: &[u8]) -> Option<String> {
        let server_first = std::str::from_utf8(server_first).ok()?;
        let nonce = server_first.strip_prefix("r=")?.split(',').next()?;
        nonce.starts_with(&self.nonce).then_some(())?;
        let last = final_without_proof(self.header(), self.end_point.unwrap_or_default(), nonce);
        let signed = format!("n=,r={},{server_first},{last}", self.nonce);
        let Keys { client_key, server_key } = self.keys;
        self.server_final = Some(format!("v={}", BASE64.encode(sign(server_key, &signed))));
        let proof = xor(client_key, &sign(&sha256(client_key), &signed));
        Some(format!("{last},p={}", BASE64.encode(proof)))
    }

    /// Whether the node has shown that it has the verifier.
    pub fn accepts(&self, server_final: &[u8]) -> bool {
        let is_it =
            |wanted: &String| verify_slices_are_equal(wanted.as_bytes(), server_final).is_ok();
        self.server_final.as_ref().is_some_and(is_it)
    }
}

fn final_without_proof(header: &str, end_point: &[u8], nonce: &str) -> String {
    format!("c={},r={nonce}", BASE64.encode([header.as_bytes(), end_point].concat()))
}

fn sign(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

fn sha256(bytes: &[u8]) -> Vec<u8> {
    digest::digest(&digest::SHA256, bytes).as_ref().to_vec()
}

fn xor(one: &[u8], other: &[u8]) -> Vec<u8> {
    one.iter().zip(other).map(|(a, b)| a ^ b).collect()
}

#[cfg(test)]
mod tests {
    use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};
    use postgres_protocol::password::scram_sha_256;

    use super::*;

    /// The driver's own client logs in to a gateway whose certificate has this end point.
    fn log_in(
        verifier: Verifier,
        password: &str,
        (mechanism, binding): (&str, ChannelBinding),
        end_point: Option<&[u8]>,
    ) -> Option<Keys> {
        let mut client = ScramSha256::new(password.as_bytes(), binding);
        let challenge =
            Challenge::new(verifier, mechanism.as_bytes(), client.message(), end_point, b"1")?;
        client.update(challenge.server_first.as_bytes()).unwrap();
        let (keys, last) = challenge.check(client.message())?;
        client.finish(last.as_bytes()).unwrap();
        Some(keys)
    }

    #[test]
    fn only_the_right_password_on_the_right_channel_gives_keys_that_log_in() {
        let stored = scram_sha_256(b"secret");
        let verifier = || Verifier::parse(&stored).unwrap();
        let plain = || (SCRAM_SHA_256, ChannelBinding::unsupported());
        let bound =
            |to: &[u8]| (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(to.to_vec()));
        assert!(log_in(verifier(), "wrong", plain(), None).is_none());
        assert!(log_in(Verifier::for_nobody("x", b"y"), "", plain(), None).is_none());
        assert!(log_in(verifier(), "secret", bound(b"other"), Some(b"ours")).is_none());
        let deceived = (SCRAM_SHA_256, ChannelBinding::unrequested());
        assert!(log_in(verifier(), "secret", deceived, Some(b"ours")).is_none());
        let keys = log_in(verifier(), "secret", bound(b"ours"), Some(b"ours")).unwrap();

        let mut response = Response::new(&keys, Some(b"node"), b"2");
        let (mechanism, first) = (response.mechanism().as_bytes(), response.first());
        let node =
            Challenge::new(verifier(), mechanism, first.as_bytes(), Some(b"node"), b"3").unwrap();
        assert!(!response.accepts(b""));
        let proof = response.prove(node.server_first.as_bytes()).unwrap();
        let (_, last) = node.check(proof.as_bytes()).unwrap();
        assert!(response.accepts(last.as_bytes()) && !response.accepts(b"v=other"));
    }
}
