//! Compares [`Pending`] with a model that knows no batches: a list of the single bytes and truncations that programs
//! have asked for. Each commit must have the effect of the next entries of that list.

use std::sync::Arc;

use proptest::prelude::*;
use tokio::sync::Semaphore;

use super::*;

const MIB: usize = 1 << 20;
const WRITER: u32 = 7;
const ROOM: usize = 96 * MIB;

#[derive(Clone, Copy)]
struct FakeSession {
    id: u64,
    block_size: u64,
    max_file_size: u64,
}

impl WriteSession for FakeSession {
    fn id(&self) -> u64 {
        self.id
    }

    fn block_size(&self) -> u64 {
        self.block_size
    }

    fn max_file_size(&self) -> u64 {
        self.max_file_size
    }
}

/// A file in a mount, with a clock that only the test moves.
struct Mount {
    pending: Pending<FakeSession>,
    commits: VecDeque<Commit<FakeSession>>,
    /// The content on the servers.
    stored: Vec<u8>,
    session: FakeSession,
    room: Arc<Semaphore>,
    now: Instant,
    time: Time,
    clears_setuid: bool,
}

impl Mount {
    fn new(block_size: usize, max_file_size: u64) -> Self {
        Self {
            pending: Pending::new(),
            commits: VecDeque::new(),
            stored: Vec::new(),
            session: FakeSession {
                id: 0,
                block_size: block_size as u64,
                max_file_size,
            },
            room: Arc::new(Semaphore::new(ROOM)),
            now: Instant::now(),
            time: Time::default(),
            clears_setuid: false,
        }
    }

    fn size(&self) -> u64 {
        self.stored.len() as u64
    }

    fn write(&mut self, placement: Placement, data: &[u8]) -> Result<(), TooLarge> {
        let request = Request {
            session: self.session,
            thread: WRITER,
            placement,
            data,
            room: self
                .room
                .clone()
                .try_acquire_many_owned(data.len() as u32)
                .unwrap(),
            clears_setuid: self.clears_setuid,
            time: self.time,
        };
        self.commits
            .extend(self.pending.write(request, self.size(), self.now)?);
        Ok(())
    }

    fn wait(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        self.commits.extend(self.pending.seal_if_old(self.now));
    }

    fn flush(&mut self) {
        self.commits.extend(self.pending.flush(self.now));
        assert_eq!(self.pending.is_collecting(), self.pending.is_due());
    }

    fn sealed_bytes(&self) -> Vec<u64> {
        self.commits.iter().map(|it| bytes_of(&it.patch)).collect()
    }
}

fn put(file: &mut Vec<u8>, offset: Option<u64>, data: &[u8]) {
    let at = offset.map_or(file.len(), |it| it as usize);
    file.resize(file.len().max(at + data.len()), 0);
    file[at..at + data.len()].copy_from_slice(data);
}

#[derive(Clone, Copy)]
enum Effect {
    Put(u64, u8),
    Append { byte: u8, ends_call: bool },
    Truncate(u64),
}

struct Change {
    effect: Effect,
    session: u64,
    time: Time,
    clears_setuid: bool,
}

impl Change {
    fn apply(&self, file: &mut Vec<u8>) {
        match self.effect {
            Effect::Put(at, byte) => put(file, Some(at), &[byte]),
            Effect::Append { byte, .. } => file.push(byte),
            Effect::Truncate(size) => file.resize(size as usize, 0),
        }
    }

    fn is_edit(&self) -> bool {
        matches!(self.effect, Effect::Truncate(_))
    }
}

#[derive(Clone, Debug)]
enum Event {
    Write(u64, Vec<u8>),
    Append(Vec<u8>),
    /// An append in two requests, with an event between them.
    SplitAppend(Vec<u8>, Box<Event>, Vec<u8>),
    Truncate(u64),
    Wait(u64),
    Sync,
    Close,
    /// The servers accept or reject the oldest commit.
    Answer(bool),
    /// Another client gives the file this size.
    Foreign(usize),
    NewSession,
}

fn event() -> impl Strategy<Value = Event> {
    let data = || prop::collection::vec(1..=u8::MAX, 1..20);
    let offset = || prop_oneof![Just(0), 0..40_u64];
    let between = prop_oneof![
        (0..500_u64).prop_map(Event::Wait),
        Just(Event::Sync),
        Just(Event::Close)
    ];
    prop_oneof![
        5 => (offset(), data()).prop_map(|(at, data)| Event::Write(at, data)),
        2 => data().prop_map(Event::Append),
        2 => (data(), between, data()).prop_map(|(first, it, rest)| Event::SplitAppend(first, it.into(), rest)),
        1 => offset().prop_map(Event::Truncate),
        3 => (0..700_u64).prop_map(Event::Wait),
        1 => Just(Event::Sync),
        1 => Just(Event::Close),
        5 => prop::bool::weighted(0.8).prop_map(Event::Answer),
        1 => (0..40_usize).prop_map(Event::Foreign),
        1 => Just(Event::NewSession),
    ]
}

struct Model {
    mount: Mount,
    /// The changes that are neither stored nor lost, oldest first.
    changes: VecDeque<Change>,
}

impl Model {
    fn note(&mut self, effect: Effect) {
        self.changes.push_back(Change {
            effect,
            session: self.mount.session.id,
            time: self.mount.time,
            clears_setuid: self.mount.clears_setuid && !matches!(effect, Effect::Truncate(_)),
        });
    }

    fn write(&mut self, placement: Placement, data: &[u8]) {
        self.mount.write(placement, data).unwrap();
        for (n, &byte) in data.iter().enumerate() {
            let ends_call = placement == Placement::End && n + 1 == data.len();
            self.note(match placement {
                Placement::At(at) => Effect::Put(at + n as u64, byte),
                Placement::End | Placement::EndWithMore | Placement::MaybeRest => {
                    Effect::Append { byte, ends_call }
                }
            });
        }
    }

    fn truncate(&mut self, size: u64) {
        self.note(Effect::Truncate(size));
        let mut patch = Patch {
            time: self.mount.time,
            ..Patch::default()
        };
        patch.write.truncate = Some(size);
        let session = self.mount.session;
        if self.mount.pending.may_queue_edit(&patch.write) {
            assert_eq!(size, 0);
            self.store(session, &patch, 1);
        } else {
            self.mount.commits.extend(self.mount.pending.edit(session, patch));
        }
    }

    fn close(&mut self) {
        let Some((session, length)) = self.mount.pending.queueable(self.mount.size()) else {
            return self.step(Event::Sync);
        };
        let patch = self.mount.pending.take_for_queue().unwrap();
        assert!(self.mount.stored.is_empty() && self.mount.commits.is_empty());
        self.store(session, &patch, self.changes.len());
        assert_eq!(self.mount.size(), length);
        assert_eq!(patch.content[0].1, self.mount.stored);
    }

    /// Applies `patch` as the servers do. It must have the effect of the `count` oldest changes.
    fn store(&mut self, session: FakeSession, patch: &Patch, count: usize) {
        let stored = &mut self.mount.stored;
        let mut expected = stored.clone();
        let changes = Vec::from_iter(self.changes.drain(..count));
        for change in &changes {
            assert_eq!(change.session, session.id);
            change.apply(&mut expected);
        }
        if let Some(size) = patch.write.truncate {
            stored.resize(size as usize, 0);
        }
        for (at, data) in &patch.content {
            put(stored, (!patch.appends).then_some(*at), data);
        }
        assert_eq!(*stored, expected, "the file is no prefix of the writes");
        let last = changes.last().unwrap();
        let is_torn = matches!(last.effect, Effect::Append { ends_call: false, .. });
        assert!(!is_torn);
        assert_eq!(patch.time, last.time);
        assert_eq!(
            patch.write.clears_setuid,
            changes.iter().any(|it| it.clears_setuid)
        );
    }

    fn answer(&mut self, accepts: bool) {
        let Some(mut commit) = self.mount.commits.pop_front() else {
            return;
        };
        for later in &mut self.mount.commits {
            assert!(later.turn.try_recv().is_err(), "a commit may overtake another");
        }
        if commit.turn.try_recv().unwrap() == Turn::Cancel {
            assert!(!self.mount.pending.finish(false), "a loss is reported twice");
            return;
        }
        let is_loss = !accepts && !self.changes[0].is_edit();
        assert_eq!(self.mount.pending.finish(accepts), is_loss);
        if accepts {
            let count = commit.room.map_or(1, |room| room.num_permits());
            self.store(commit.session, &commit.patch, count);
        } else if is_loss {
            self.changes.retain(Change::is_edit);
        } else {
            self.changes.pop_front();
        }
    }

    fn step(&mut self, event: Event) {
        self.mount.time.ms += 1;
        match event {
            Event::Write(at, data) => self.write(Placement::At(at), &data),
            Event::Append(data) => self.write(Placement::End, &data),
            Event::SplitAppend(first, between, rest) => {
                self.write(Placement::EndWithMore, &first);
                self.step(*between);
                self.write(Placement::End, &rest);
                assert!(!self.mount.pending.is_due(), "a flush still waits");
            }
            Event::Truncate(size) => self.truncate(size),
            Event::Wait(ms) => self.mount.wait(ms),
            Event::Sync => self.mount.flush(),
            Event::Close => self.close(),
            Event::Answer(accepts) => self.answer(accepts),
            Event::Foreign(size) => self.mount.stored.resize(size, b'f'),
            Event::NewSession => self.mount.session.id += 1,
        }
    }

    /// A read must see all changes, and may wait only for a truncation or for appended bytes.
    fn check_read(&self, range: Range<u64>) {
        let mount = &self.mount;
        assert_eq!(mount.pending.mtime(), self.changes.back().map(|it| it.time));
        let overlay = mount.pending.overlay(&range, mount.size());
        if self.changes.iter().any(Change::is_edit) {
            return assert_eq!(overlay, None);
        }
        let mut expected = mount.stored.clone();
        self.changes.iter().for_each(|it| it.apply(&mut expected));
        assert_eq!(mount.pending.size_after(mount.size()), expected.len() as u64);
        let has_appends = self
            .changes
            .iter()
            .any(|it| matches!(it.effect, Effect::Append { .. }));
        if has_appends && range.end > mount.size() {
            return assert_eq!(overlay, None);
        }
        let pieces = overlay.expect("the read waits without a reason");
        let mut seen = mount.stored.clone();
        seen.resize(expected.len(), 0);
        for (at, data) in pieces {
            put(&mut seen, Some(at), &data);
        }
        for at in range {
            assert_eq!(seen.get(at as usize), expected.get(at as usize));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn the_file_is_a_prefix_of_the_writes_and_a_read_sees_them_all(
        steps in prop::collection::vec((event(), any::<bool>(), 0..30_u64, 1..30_u64), 1..40),
    ) {
        let mut model = Model { mount: Mount::new(8, u64::MAX), changes: VecDeque::new() };
        for (event, clears_setuid, from, length) in steps {
            model.mount.clears_setuid = clears_setuid;
            model.step(event);
            model.check_read(from..from + length);
        }
        // Time alone gets every write stored.
        model.mount.wait(600);
        while !model.mount.commits.is_empty() {
            model.answer(true);
        }
        prop_assert!(model.changes.is_empty() && model.mount.pending.is_empty());
        prop_assert_eq!(model.mount.room.available_permits(), ROOM);
    }
}

#[test]
fn a_batch_is_sealed_by_its_bytes_or_its_ranges() {
    let writes_until_sealed = |start: u64, stride: usize, length: usize| {
        let mut mount = Mount::new(4 * MIB, u64::MAX);
        let data = vec![1; length];
        (1..1000).find(|n| {
            mount
                .write(Placement::At(start + (n - 1) * stride as u64), &data)
                .unwrap();
            mount.pending.is_committing()
        })
    };
    assert_eq!(writes_until_sealed(0, MIB, MIB), Some(16));
    assert_eq!(writes_until_sealed(MIB as u64, MIB, MIB), Some(19));
    assert_eq!(writes_until_sealed(4 << 30, MIB, MIB), Some(48));
    assert_eq!(writes_until_sealed(0, 0, MIB), Some(24));
    assert_eq!(writes_until_sealed(0, 2, 1), Some(60));
    assert_eq!(writes_until_sealed(0, MIB, 1), Some(256));
}

#[test]
fn a_slow_writer_produces_whole_blocks() {
    let mut mount = Mount::new(8, u64::MAX);
    mount.write(Placement::At(0), &[1; 9]).unwrap();
    mount.wait(200);
    mount.write(Placement::At(9), &[1; 9]).unwrap();
    mount.wait(599);
    assert_eq!(mount.sealed_bytes(), [16]);
    mount.wait(1);
    assert_eq!(mount.sealed_bytes(), [16, 2]);
}

#[test]
fn an_append_whose_rest_never_comes_is_committed() {
    let mut mount = Mount::new(8, u64::MAX);
    mount.write(Placement::EndWithMore, b"whole").unwrap();
    mount.pending.note_not_writing(Some(WRITER + 1));
    mount.flush();
    mount.wait(499);
    assert!(mount.commits.is_empty());
    mount.wait(1);
    assert_eq!(mount.sealed_bytes(), [5]);
    // The writer's own `close`, unlock or `fsync` does not wait.
    for thread in [Some(WRITER), None] {
        mount.write(Placement::EndWithMore, b"whole").unwrap();
        mount.pending.note_not_writing(thread);
        mount.flush();
    }
    assert_eq!(mount.sealed_bytes(), [5, 5, 5]);
}

#[test]
fn a_late_rest_is_marked_but_the_next_call_is_not() {
    for is_next_call in [false, true] {
        let mut mount = Mount::new(8, u64::MAX);
        mount.write(Placement::EndWithMore, b"first").unwrap();
        mount.wait(600);
        if is_next_call {
            mount.pending.note_not_writing(Some(WRITER));
        }
        mount.write(Placement::MaybeRest, b"rest").unwrap();
        mount.flush();
        let marks = Vec::from_iter(mount.commits.iter().map(|commit| commit.is_rest));
        assert_eq!(marks, [false, !is_next_call]);
    }
}

#[test]
fn a_write_beyond_the_size_limit_fails_alone() {
    let mut mount = Mount::new(8, 5);
    mount.write(Placement::At(0), b"12345").unwrap();
    mount.write(Placement::At(4), b"56").unwrap_err();
    mount.write(Placement::End, b"6").unwrap_err();
    assert_eq!(mount.pending.bytes(), 5);
    // A file that is larger than the limit can still be overwritten.
    mount.stored.resize(6, 0);
    mount.write(Placement::At(4), b"56").unwrap();
}

#[test]
fn only_a_small_file_may_be_queued() {
    let mut mount = Mount::new(4 * MIB, u64::MAX);
    mount.write(Placement::End, &vec![1; SMALL as usize]).unwrap();
    assert!(mount.pending.queueable(0).is_some());
    mount.write(Placement::End, &[1]).unwrap();
    assert!(mount.pending.queueable(0).is_none());
}
