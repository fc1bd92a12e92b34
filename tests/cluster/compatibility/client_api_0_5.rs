//! What release 0.5.0 adds to `client_api.rs`, by the same rules. Do not change a line.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt::{Debug, Display};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use minfs_client::files::{Files, Patch, Staged, TransferError, Verified};
use minfs_client::grants::Grants;
use minfs_client::keys::{Holder, TemporaryId, TemporaryKey};
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::admin::{
    Encryption, GetErasureCodingResponse, ReportBlocksRequest, ReportBlocksResponse, Right, User,
};
use minfs_client::proto::ids::BlockId;
use minfs_client::proto::shards::Scheme;
use minfs_client::proto::v1::{Block, Expected, Time};
use minfs_client::tree::{Action, Listing, Mode, Next, Pair, Place, Plan, Since, Step, Summary};
use minfs_client::view::{Advice, ClusterView, DataServer, FaultTolerance, MetaServer};
use minfs_client::{
    Client, Error, Moment, NewKey, Node, Operation, Outcome, Result, Session, Target, Version, files, grants,
    keys, names, tree, view,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch::Receiver;

use super::client_api::{any, gives, implements};

fn files() {
    let _: u32 = files::plain_mode_of(any::<&Path>(), any::<u32>());
    let _: BoxFuture<'static, Result<Bytes, TransferError>> =
        Files::rebuild(any::<Arc<Files>>(), any::<Block>(), any::<BlockId>());
    let _: BoxFuture<'_, Result<Staged, TransferError>> = Files::try_stage(any::<&Files>(), any::<&Patch>());
    implements!(Patch: Clone);
    let _: Vec<(u64, String)> = any::<Verified>().unread;
}

fn grants() {
    fn changes(_: impl Iterator<Item = Change>) {}
    let _: &'static str = grants::word(any::<Right>());
    let _: bool = Grants::is_empty(any::<&Grants>());
    changes(Grants::grants(any::<&Grants>(), any::<&User>()));
    changes(Grants::revokes(any::<&Grants>(), any::<&User>()));
    implements!(Grants: Clone + Default + DeserializeOwned + Send + Sync + Debug);
    implements!(Grants: TryFrom<BTreeMap<String, String>, Error = String> + FromIterator<&'static Grants>);
}

fn keys() {
    let _: bool = keys::is_origin(any::<&str>());
}

fn keys_holder() {
    implements!(Holder: Clone + Copy + Eq + PartialEq + Send + Sync + Debug);
    match any::<Holder>() {
        Holder::Program | Holder::Console => (),
    }
}

fn keys_temporary_id() {
    implements!(TemporaryId<'static>: Clone + Copy + Send + Sync + Debug);
    let _: &str = any::<TemporaryId<'_>>().origin;
    let _: Holder = any::<TemporaryId<'_>>().holder;
    let _: bool = any::<TemporaryId<'_>>().has_expired;
}

fn keys_temporary_key() {
    let _: NewKey = TemporaryKey::new_origin();
    let _: TemporaryKey = TemporaryKey::new(any::<&NewKey>(), any::<Holder>(), any::<Duration>());
    let _: Option<TemporaryId<'_>> = TemporaryKey::parse(any::<&str>());
    implements!(TemporaryKey: Clone + Send + Sync + Debug);
    let _ = TemporaryKey {
        key: any::<NewKey>(),
        expires: any::<SystemTime>(),
    };
}

fn names<A: FnOnce(&str) -> Option<&'static [u8]>>() {
    let _: (String, bool) = names::shorten(any::<&OsStr>());
    let _: Option<String> = names::whole_name_attribute(any::<&str>());
    let _: OsString = names::local_name(any::<&str>(), any::<A>());
}

fn tree() {
    let _: &str = tree::TEMPORARY_SNAPSHOT;
    let _: bool = tree::is_folder(any::<&Node>());
}

fn tree_action() {
    let _: &'static str = Action::word(any::<Action>());
    implements!(Action: Clone + Copy + Eq + PartialEq + Send + Sync + Debug);
    match any::<Action>() {
        Action::Keep | Action::Create | Action::Replace | Action::Delete | Action::Skip => (),
    }
}

fn tree_listing() {
    let _: Listing = Listing::new(
        any::<[Option<(Client, Target)>; 2]>(),
        any::<&str>(),
        any::<u32>(),
    );
    Listing::pause(any::<&mut Listing>());
    gives::<Result<Next>>(Listing::next(any::<&mut Listing>(), any::<Option<Instant>>()));
    implements!(Listing: Send);
}

fn tree_mode() {
    implements!(Mode: Clone + Copy + Eq + PartialEq + Send + Sync + Debug);
    let _ = Mode::Copy {
        replaces: any::<bool>(),
        merges: any::<bool>(),
    };
    let _ = Mode::Restore {
        deletes: any::<bool>(),
        stand_ins: any::<bool>(),
    };
    match any::<Mode>() {
        Mode::Copy { .. } | Mode::Restore { .. } | Mode::Undelete => (),
    }
}

fn tree_next() {
    implements!(Next: Send + Sync);
    let _ = Next::Pair(any::<Box<Pair>>());
    let _ = Next::Late(any::<String>());
    match any::<Next>() {
        Next::Pair(_) | Next::Late(_) | Next::End => (),
    }
}

fn tree_pair() {
    let _: Option<Pair> = Pair::of(any::<Option<Node>>(), any::<Option<Node>>());
    let _: Option<&Node> = Pair::then(any::<&Pair>());
    let _: Option<&Node> = Pair::now(any::<&Pair>());
    let _: &Node = Pair::node(any::<&Pair>());
    let _: Since = Pair::since(any::<&Pair>());
    implements!(Pair: Send + Sync + Debug);
    let _ = Pair::Then(any::<Node>());
    let _ = Pair::Now(any::<Node>());
    let _ = Pair::Both(any::<Node>(), any::<Node>());
    match any::<Pair>() {
        Pair::Then(_) | Pair::Now(_) | Pair::Both(..) => (),
    }
}

fn tree_place() {
    let _: Place = Place::entered(any::<&Place>(), any::<u64>());
    let _: Place = Place::child(any::<&Place>(), any::<&str>());
    let _: String = Place::explain(any::<&Place>(), any::<&str>());
    implements!(Place: Clone + From<&'static str> + Send + Sync + Debug);
    let _ = Place {
        target: any::<Target>(),
        path: any::<String>(),
    };
}

fn tree_plan<A: Into<Place>, B: FnMut(&Step) + Send>() {
    let _: Plan<'_> = Plan::new(any::<&Client>(), any::<&str>(), any::<A>(), any::<Mode>());
    gives::<Result<Summary>>(Plan::preview(any::<&Plan<'_>>(), any::<B>()));
    gives::<Result<Summary>>(Plan::apply(any::<&Plan<'_>>(), any::<B>()));
    implements!(Plan<'static>: Send + Sync);
    let _: Moment = any::<Plan<'_>>().at;
    let _: &(dyn Fn(&Step) -> bool + Sync) = any::<Plan<'_>>().includes;
    let _: Option<Duration> = any::<Plan<'_>>().time_limit;
    let _: bool = any::<Plan<'_>>().tries;
}

fn tree_since() {
    implements!(Since: Clone + Copy + Eq + PartialEq + Send + Sync + Debug);
    match any::<Since>() {
        Since::Same | Since::Added | Since::Changed | Since::Deleted => (),
    }
}

fn tree_step() {
    let _: Action = Step::effect(any::<&Step>());
    let _: Option<&Step> = Step::and_above(any::<&Step>()).next();
    implements!(Step: Send + Sync + Debug);
    let _: Place = any::<Step>().from;
    let _: Place = any::<Step>().to;
    let _: Pair = any::<Step>().pair;
    let _: Option<Arc<Step>> = any::<Step>().above;
}

fn tree_summary() {
    let _: Result<Summary> = Summary::into_result(any::<Summary>());
    implements!(Summary: Default + Send + Sync + Debug);
    let _: u64 = any::<Summary>().created;
    let _: u64 = any::<Summary>().replaced;
    let _: u64 = any::<Summary>().deleted;
    let _: u64 = any::<Summary>().skipped;
    let _: u64 = any::<Summary>().stand_ins;
    let _: Vec<String> = any::<Summary>().without_versions;
    let _: Vec<String> = any::<Summary>().with_other_access;
    let _: Vec<(String, Error)> = any::<Summary>().failed;
    let _: bool = any::<Summary>().is_cut;
}

fn view() {
    let _: String = view::encryption_in_words(any::<Option<&Encryption>>());
    let _: BoxFuture<'_, Result<Option<FaultTolerance>>> = view::fault_tolerance(any::<&Client>());
    let _: Option<bool> = any::<ClusterView>().encryption_required;
    let _: Option<Encryption> = any::<DataServer>().encryption;
    let _: Option<Encryption> = any::<MetaServer>().encryption;
}

fn view_advice() {
    let _ = Advice::KeyLost {
        server: any::<String>(),
        why: any::<String>(),
    };
    let _ = Advice::NotEncrypted { id: any::<String>() };
}

fn view_fault_tolerance() {
    implements!(FaultTolerance: Clone + Eq + PartialEq + Send + Sync + Serialize + Debug + Display);
    let _: bool = any::<FaultTolerance>().known;
    let _: u32 = any::<FaultTolerance>().zones;
    let _: u32 = any::<FaultTolerance>().hosts;
    let _: u32 = any::<FaultTolerance>().disks;
    let _: u32 = any::<FaultTolerance>().meta_servers;
    let _: bool = any::<FaultTolerance>().at_risk;
    let _: String = any::<FaultTolerance>().summary;
    let _: u64 = any::<FaultTolerance>().age_ms;
}

fn client<A: Into<Target> + Send, B: Fn(&[Version]) -> bool + Send>() {
    let _: Client = Client::judged_by_key(any::<&Client>(), any::<&str>());
    let _: Client = Client::for_data_server(any::<&Client>(), any::<Receiver<String>>());
    gives::<Result<Option<ReportBlocksResponse>>>(Client::report_blocks(
        any::<&Client>(),
        any::<ReportBlocksRequest>(),
    ));
    gives::<Result<()>>(Client::set_past_replicas(
        any::<&Client>(),
        any::<&str>(),
        any::<u32>(),
    ));
    gives::<Result<GetErasureCodingResponse>>(Client::erasure_coding(any::<&Client>()));
    gives::<Result<()>>(Client::set_erasure_coding(
        any::<&Client>(),
        any::<Option<Scheme>>(),
    ));
    gives::<Result<()>>(Client::require_encryption(any::<&Client>(), any::<bool>()));
    let _: BoxFuture<'_, Result<Node>> =
        Client::directory_below(any::<&Client>(), any::<&str>(), any::<&str>());
    gives::<Result<Option<Node>>>(Client::find(any::<&Client>(), any::<A>()));
    gives::<Result<Vec<Version>>>(Client::newest_versions(
        any::<&Client>(),
        any::<A>(),
        any::<u32>(),
    ));
    let _: BoxFuture<'_, Result<Vec<Version>>> =
        Client::recent_history(any::<&Client>(), any::<Target>(), any::<u32>(), any::<B>());
    gives::<Result<()>>(Client::import_key(
        any::<&Client>(),
        any::<&str>(),
        any::<&NewKey>(),
    ));
    gives::<Result<Moment>>(Client::present_moment(any::<&Client>(), any::<&str>()));
}

fn moment() {
    let _: Option<u64> = Moment::version(any::<Moment>());
}

fn session() {
    let _: BoxFuture<'static, Result<Outcome>> = Session::change_if(
        any::<&Session>(),
        any::<Expected>(),
        any::<Operation>(),
        any::<Time>(),
    );
    let _: u64 = Session::write_content_behind(
        any::<&Session>(),
        any::<Files>(),
        any::<Patch>(),
        any::<Option<Staged>>(),
    );
}
