//! What release 0.6.0 adds to `client_api.rs`, by the same rules. Do not change a line.
//!
//! Items with `#[doc(hidden)]` are left out, because only the programs of MinFS use them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use minfs_client::files::{Begun, Files, StartedWrite, Verified, Verifier};
use minfs_client::grants::Grants;
use minfs_client::keys::{
    ClusterKeys, Holder, Key, Keys, Membership, Rules, ScopedKey, TemporaryId, TemporaryKey, Verdict,
};
use minfs_client::proto::admin::{Entrance, GetUpkeepResponse, Grant, Invitation, User};
use minfs_client::proto::v1::ListSnapshotsResponse;
use minfs_client::tree::{Place, TreePath};
use minfs_client::view::{Advice, DataServer, FileReport, MetaServer, Shortage, StopRisk};
use minfs_client::{Client, LocalBlock, LocalDataServer, Moment, NewKey, Result, Session, invitation, keys};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client_api::{any, gives, implements};

fn files() {
    let _: StartedWrite = any::<Begun>();
    let _: Files = Files::without_digests(any::<&Files>());
    let _: Option<String> = any::<Verified>().dispute;
    let _: Verifier = Verifier::repairing(any::<Verifier>());
    let _: Verifier = Verifier::trusting_majority(any::<Verifier>());
    let _: BTreeSet<String> = Verifier::unreachable(any::<&Verifier>());
}

fn grants() {
    let _: Grants = Grants::everything();
    let _: Vec<Grant> = Grants::to_vec(any::<&Grants>());
    implements!(Grants: Eq + PartialEq + Hash + Serialize);
    implements!(BTreeMap<String, String>: From<Grants>);
}

fn invitation() {
    let _: &str = invitation::BEGINNING;
    let _: char = invitation::END;
    let _: String = invitation::text(any::<&Invitation>());
    let _: Result<Invitation> = invitation::parse(any::<&str>());
}

fn keys() {
    let _: Duration = keys::KEYS_LAST;
    let _: [u32; 2] = keys::PERSON_GROUPS;
    let _: usize = keys::TAG_LENGTH;
    let _: bool = keys::is_of_sign_on(any::<&str>());
    let _: bool = keys::is_person(any::<&User>());
    let _: u64 = keys::now_seconds();
    let _: ClusterKeys = ClusterKeys::with_lifetimes(any::<ClusterKeys>(), any::<Vec<(String, Duration)>>());
}

fn keys_keys() {
    let _: BoxFuture<'_, Result<Option<ScopedKey>>> = Keys::find_scoped(any::<&dyn Keys>(), any::<&str>());
    struct Own;
    impl Keys for Own {
        fn find<'k>(&'k self, _: &'k str) -> BoxFuture<'k, Result<Option<Key>>> {
            any()
        }
        fn find_scoped<'k>(&'k self, _: &'k str) -> BoxFuture<'k, Result<Option<ScopedKey>>> {
            any()
        }
    }
}

fn keys_membership<A: IntoIterator<Item = &'static str>>() {
    gives::<Result<Option<(User, Membership)>>>(Membership::read(any::<&Client>(), any::<&str>()));
    gives::<Result<()>>(Membership::write(
        any::<Membership>(),
        any::<&Client>(),
        any::<&User>(),
    ));
    let _: Grants = Membership::grants_of(any::<&Membership>(), any::<A>());
    let _: Grants = Membership::all_grants(any::<&Membership>());
    implements!(Membership: Clone + Default + PartialEq + Send + Sync + Serialize + DeserializeOwned + Debug);
    let _: u32 = any::<Membership>().version;
    let _: String = any::<Membership>().identity;
    let _: u64 = any::<Membership>().signed_in;
    let _: BTreeMap<String, Verdict> = any::<Membership>().rules;
    let _: BTreeMap<String, Membership> = any::<Membership>().people;
}

fn keys_rules() {
    implements!(Rules: Clone + Default + Eq + PartialEq + Send + Sync + Debug);
    let _ = Rules {
        version: any::<u32>(),
        tags: any::<Vec<String>>(),
    };
}

fn keys_scoped_key() {
    implements!(ScopedKey: Clone + From<Key> + Deref<Target = Key> + Send + Sync + Debug);
    let _ = ScopedKey {
        key: any::<Key>(),
        scope: any::<Option<Arc<Grants>>>(),
    };
}

fn keys_temporary_id() {
    let _: Option<Rules> = TemporaryId::rules(any::<&TemporaryId<'_>>());
    let _: Option<String> = TemporaryId::lasting(any::<&TemporaryId<'_>>());
    let _: bool = any::<TemporaryId<'_>>().is_lasting;
}

fn keys_temporary_key() {
    let _: Option<(NewKey, NewKey)> = TemporaryKey::new_lasting(any::<TemporaryId<'_>>());
    let _: TemporaryKey = TemporaryKey::with_rules(
        any::<&NewKey>(),
        any::<Holder>(),
        any::<Duration>(),
        any::<Option<&Rules>>(),
    );
}

fn keys_verdict() {
    implements!(Verdict: Clone + PartialEq + Send + Sync + Serialize + DeserializeOwned + Debug);
    let _ = Verdict {
        at: any::<u64>(),
        lost: any::<u64>(),
        grants: any::<Option<Grants>>(),
    };
}

fn tree() {
    let _: TreePath = any::<Place>();
}

fn view() {
    let _: Option<String> = any::<DataServer>().directory;
    let _: Option<String> = any::<FileReport>().scheme;
    let _: Option<String> = any::<MetaServer>().directory;
    let _ = Advice::Problem {
        what: any::<String>(),
    };
}

fn view_shortage() {
    let _: Option<Shortage> = Shortage::of(any::<&GetUpkeepResponse>(), any::<u64>(), any::<u64>());
    let _: Option<Shortage> = Shortage::of_all(any::<&GetUpkeepResponse>(), any::<u32>(), any::<u64>());
    implements!(Shortage: Clone + Copy + Eq + PartialEq + Send + Sync + Debug + Display);
    let _: u64 = any::<Shortage>().needed;
    let _: u64 = any::<Shortage>().missing;
}

fn view_stop_risk() {
    let _: bool = StopRisk::stops_reads(any::<&StopRisk>());
    let _: bool = StopRisk::is_warning(any::<&StopRisk>());
    let _ = StopRisk::WritesStop {
        description: any::<String>(),
    };
    let _ = StopRisk::WithoutRedundancy { blocks: any::<u64>() };
}

fn client() {
    let _: Client = Client::with_snapshots_of(any::<&Client>(), any::<u64>());
    let _: Client = Client::within(any::<&Client>(), any::<Option<&Grants>>());
    let _: Client = Client::lagging(any::<&Client>());
    let _: BoxFuture<'_, ()> = Client::await_dns(any::<&Client>(), any::<&str>());
    gives::<Result<()>>(Client::raise_past_replicas(
        any::<&Client>(),
        any::<&str>(),
        any::<u32>(),
    ));
    let _: BoxFuture<'_, Result<Entrance>> = Client::entrance(any::<&Client>());
    gives::<Result<(Invitation, String)>>(Client::invite(any::<&Client>(), any::<&str>(), any::<Entrance>()));
    gives::<Result<Moment>>(Client::moment_at(any::<&Client>(), any::<i64>()));
}

fn local_block() {
    let _: Option<(Bytes, &[u32])> = LocalBlock::read_cached(any::<&dyn LocalBlock>(), any::<&Range<u64>>());
    implements!(Box<dyn LocalBlock>: Send + Sync + Debug);
    #[derive(Debug)]
    struct Own;
    impl LocalBlock for Own {
        fn read_cached(&self, _: &Range<u64>) -> Option<(Bytes, &[u32])> {
            any()
        }
    }
}

fn local_data_server() {
    let _: Option<Box<dyn LocalBlock>> =
        LocalDataServer::open(any::<&dyn LocalDataServer>(), any::<u64>(), any::<u64>());
}

fn moment() {
    let _: Moment = Moment::corrected(any::<i64>(), any::<&ListSnapshotsResponse>());
}

fn session() {
    gives::<Result<()>>(Session::barrier_unless_full(any::<&Session>(), any::<u64>()));
    gives::<()>(Session::wait_for_room(any::<&Session>()));
    gives::<()>(Session::await_turn(
        any::<&Session>(),
        any::<u64>(),
        any::<bool>(),
    ));
}
