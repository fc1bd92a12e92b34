//! Handles `SetSignOnRules`, `SignIn` and `CheckKey`, with which gateways use single sign-on. The gateways verify
//! tokens and signatures. The rules in [`people`] and [`admission`] decide about rights.

use minfs_client::keys::TemporaryKey;
use minfs_proto::admin::{
    CheckKeyRequest, CheckKeyResponse, GetKeyRequest, SealedKey, SetSignOnRulesRequest,
    SetSignOnRulesResponse, SignInRequest, SignInResponse, User, VerifiedToken,
};
use minfs_proto::limits::check_user_name;
use minfs_proto::raft::{PersonRecord, RecordToken, SignInRecord};
use minfs_proto::sign_on::{RECORDED, is_origin, person_of};
use minfs_security::Secrets;
use minfs_state::domain::access::admission::{self, Rejection};
use minfs_state::domain::access::{people, sign_ins};
use minfs_state::domain::command::{Refusal, UpkeepOp};
use minfs_state::domain::state::{self, RuleSet};
use minfs_state::domain::tables::ReadTables;
use minfs_state::encoding::{grant_from_proto, grant_to_proto};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;
use prost::Message;

use super::memberships::{self, FormerSession};
use super::users;
use crate::gateway::access::guard::owner_of;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;

const DAY: u64 = 24 * 3600;

/// The maximum size of a token's claims. Each request of the person reads them.
const MAX_TOKEN_BYTES: usize = 128 << 10;

pub(super) async fn set_sign_on_rules(
    backend: &Backend,
    call: &Call,
    request: SetSignOnRulesRequest,
) -> Result<SetSignOnRulesResponse, Failure> {
    let mut rules = request.rules.unwrap_or_default();
    for grant in rules
        .providers
        .iter_mut()
        .flat_map(|it| &mut it.rules)
        .flat_map(|it| &mut it.grants)
    {
        grant.path = grant_from_proto(grant)?.0.to_string();
    }
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    let stored = backend
        .scanner
        .state
        .read(|view| view.sign_on_rules(RuleSet::Current))?;
    let differed = match stored {
        Some(stored) => *stored != rules,
        None => !rules.providers.is_empty() || !request.only_compares,
    };
    if differed && !request.only_compares {
        backend.propose(call, UpkeepOp::SetSignOnRules(rules)).await?;
    }
    Ok(SetSignOnRulesResponse { differed })
}

/// What follows from a token.
struct Judgment {
    sign_in: Result<SignInRecord, Rejection>,
    /// Whether the state lacks something that the token says.
    is_news: bool,
    response: SignInResponse,
}

pub(super) async fn sign_in(
    backend: &Backend,
    call: &Call,
    mut request: SignInRequest,
) -> Result<SignInResponse, Failure> {
    let mut token = request.token.take().unwrap_or_default();
    check_token(&token)?;
    let secrets = backend.secrets()?;
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    let Judgment {
        sign_in,
        is_news,
        mut response,
    } = backend
        .scanner
        .state
        .read(|view| judge(view, backend.clock.unix_ms(), secrets, &mut token, &request))??;
    let mut command = RecordToken {
        token: Some(token),
        sign_in: sign_in.as_ref().ok().cloned(),
        ..RecordToken::default()
    };
    if let Ok(SignInRecord { user, .. }) = &sign_in
        // An origin is unreadable if the site was restored without its `secrets.key`.
        && let (unreadable, None) = origin_of(backend, user)?
    {
        let new = TemporaryKey::new_origin();
        let sealed = secrets.seal(&owner_of(user, &new.id), &new.secret)?;
        command.origin = Some(SealedKey { id: new.id, sealed });
        command.unreadable_origin = unreadable;
    }
    if is_news || command.origin.is_some() {
        backend
            .propose(call, UpkeepOp::RecordToken(Box::new(command)))
            .await?;
        backend.neighbours.raft_node.await_confirmed(call, true).await?;
    }
    match sign_in {
        Ok(sign_in) => {
            let (id, secret) = origin_of(backend, &sign_in.user)?;
            response.origin_id = id;
            response.origin_secret = secret
                .ok_or_else(|| Refusal::permission_denied("the user or its key was deleted just now"))?;
            response.session = sign_ins::id_of(&sign_in);
            response.user = sign_in.user;
        }
        Err(Rejection::NoRule(unmet)) => response.unmet_claims.extend(unmet),
        Err(Rejection::NoName) => response.lacks_name = true,
        Err(Rejection::Refused(refusal)) => return Err(refusal.into()),
    }
    Ok(response)
}

fn check_token(token: &VerifiedToken) -> Result<(), Refusal> {
    let is_id =
        |id: &String| id.len() == 32 && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if !(1..=2).contains(&token.identities.len()) || !token.identities.iter().all(is_id) {
        return Err(Refusal::invalid_argument(
            "a token has one or two identities of 32 hex digits",
        ));
    }
    if token.encoded_len() > MAX_TOKEN_BYTES {
        return Err(Refusal::permission_denied(format!(
            "the claims of a person may take {} KiB: let the provider send fewer",
            MAX_TOKEN_BYTES >> 10
        )));
    }
    check_user_name(&token.name).map_err(Refusal::invalid_argument)
}

fn judge(
    view: &StateView<'_>,
    now_ms: i64,
    secrets: &Secrets,
    token: &mut VerifiedToken,
    request: &SignInRequest,
) -> Result<Result<Judgment, Refusal>, StorageError> {
    let now = sign_ins::seconds(now_ms);
    let rules = view.sign_on_rules(RuleSet::Current)?.unwrap_or_default();
    let Some(provider) = rules
        .of_issuer(&token.issuer)
        .filter(|it| it.audiences.contains(&token.audience))
    else {
        return Ok(Err(Refusal::permission_denied(
            "the cluster's rules of single sign-on lack this provider or audience: another gateway was started with a different file",
        )));
    };
    let is_role = rules
        .providers
        .iter()
        .any(|it| it.rules_of(&request.role).next().is_some());
    let role = if is_role { &request.role } else { "" };
    let stored = view.person(token.person())?;
    let is_from_earlier_release = memberships::amend(view, secrets, provider, token, now)?;
    let person = admission::person_after(view, provider, token, now)?;
    let is_known = is_from_earlier_release || stored.is_some() || person.revocations > 0;
    let mut sign_in = admission::admit(view, provider, &person, token, role, now)?;
    if sign_in.is_ok() && !is_known && !token.is_fresh && token.order(now) < request.refused {
        sign_in = Err(Rejection::outdated());
    }
    // Nothing is stored about a stranger, because anybody with an account at a public provider could fill the state.
    let mut is_news = is_known && stored.as_ref() != Some(&person);
    if let Ok(sign_in) = &mut sign_in {
        sign_in.until = (now + request.lifetime_s.min(365 * DAY) + DAY).next_multiple_of(DAY);
        is_news |= !is_recorded(view, &person, sign_in, provider.keys_last_s, now)?;
    }
    let is_loss = token
        .claims
        .iter()
        .any(|claims| provider.rules.iter().any(|rule| rule.excludes(claims)));
    let response = SignInResponse {
        role: role.to_owned(),
        is_unrecorded_loss: !is_known && is_loss && matches!(sign_in, Err(Rejection::NoRule(_))),
        ..SignInResponse::default()
    };
    Ok(Ok(Judgment {
        sign_in,
        is_news,
        response,
    }))
}

/// Returns whether the same sign-in was recorded so recently that a repeat needs no write.
fn is_recorded(
    view: &StateView<'_>,
    person: &PersonRecord,
    sign_in: &SignInRecord,
    keys_last_s: u64,
    now: u64,
) -> Result<bool, StorageError> {
    let precision = if keys_last_s == 0 { 3600 } else { keys_last_s / 100 };
    let id = sign_ins::id_of(sign_in);
    Ok(now.abs_diff(person.signed_in) <= precision
        && person.recent.contains(&id)
        && view
            .sign_in(&id)?
            .is_some_and(|stored| stored.until >= sign_in.until))
}

/// Returns the id and the secret of the key from which the temporary keys of `user` are derived.
fn origin_of(backend: &Backend, user: &str) -> Result<(String, Option<String>), Failure> {
    let keys = backend
        .scanner
        .state
        .read(|view| view.user(user))?
        .map(|it| it.keys)
        .unwrap_or_default();
    let id = keys
        .into_iter()
        .map(|key| key.id)
        .find(|id| is_origin(id))
        .unwrap_or_default();
    let secret = backend.secret_of(user, &id)?.map(|(secret, _)| secret);
    Ok((id, secret))
}

pub(super) async fn check_key(
    backend: &Backend,
    call: &Call,
    request: CheckKeyRequest,
) -> Result<CheckKeyResponse, Failure> {
    let key = users::get_key(backend, call, GetKeyRequest { id: request.id }).await?;
    let secrets = backend.secrets()?;
    let rights = |view: &StateView<'_>| {
        view.user(&key.user)?
            .map(|user| rights_of_key(view, secrets, &user, request.session))
            .transpose()
    };
    let rights = backend.scanner.state.read(rights)?;
    let rights = rights.ok_or_else(|| Refusal::not_found(format!("there is no user {}", key.user)))?;
    Ok(CheckKeyResponse {
        user: key.user,
        secret: key.secret,
        ..rights
    })
}

fn rights_of_key(
    view: &StateView<'_>,
    secrets: &Secrets,
    user: &state::User,
    mut session: String,
) -> Result<CheckKeyResponse, StorageError> {
    let mut found = CheckKeyResponse::default();
    let is_person = person_of(&user.groups).is_some();
    if !session.is_empty() && !session.starts_with(RECORDED) {
        let former = FormerSession::of(secrets, user, &session);
        found.signed_in = former.membership.signed_in;
        let Some(rules) = view.sign_on_rules(RuleSet::Current)? else {
            // No gateway has stored any rules yet, so the grants in the membership are all that is known. The
            // people of a shared user get none, because nobody could delete them.
            let is_named = former.person.is_empty();
            found.scope = Some(User {
                grants: if is_named {
                    former.membership.all_grants().to_vec()
                } else {
                    Vec::new()
                },
                ..User::default()
            });
            found.is_shared = !is_person;
            return Ok(found);
        };
        session = former.name(&rules);
    }
    let standing = if session.is_empty() {
        people::of_user(view, user)?
    } else {
        Some(people::of_session(view, user, &session)?)
    };
    let Some(standing) = standing else {
        return Ok(found);
    };
    found.is_shared = !is_person && !standing.person.issuer.is_empty();
    found.signed_in = found.signed_in.max(standing.person.signed_in);
    if found.signed_in == 0 && is_person {
        found.signed_in = memberships::signed_in(secrets, user);
    }
    if let Some(provider) = standing.provider() {
        found.provider.clone_from(&provider.name);
        found.keys_last_s = provider.keys_last_s;
    }
    let mut grants = standing.grants(user);
    if found.is_shared && !standing.has_ended() {
        // The key is not restricted, even if its user has no grant and relies on bucket policies.
        grants = [("/".to_owned(), state::Right::Administer)].into();
    }
    if !session.is_empty() || grants.is_empty() {
        let grants = grants
            .iter()
            .map(|(path, right)| grant_to_proto(path, *right))
            .collect();
        found.scope = Some(User {
            name: session,
            grants,
            ..User::default()
        });
    }
    Ok(found)
}
