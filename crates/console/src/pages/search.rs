//! Finds the rows of a folder's page if they are sorted by size or date, or come from subfolders, too.
//!
//! The MetaServers list one folder at a time, by name. So this module reads all entries, and keeps the best ones.
//!
//! Invariant: the work is bounded by [`MAX_ENTRIES`] and [`MAX_TIME`], and the result says if a bound was reached.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use minfs_client::tree::{Listing, Next, Pair, is_folder};
use minfs_client::{Client, Error, Node};

use crate::failure::{Failure, Result};
use crate::place::PageLocation;
use crate::text::number;

const MAX_ENTRIES: u64 = 100_000;
const MAX_TIME: Duration = Duration::from_secs(5);

/// The number of entries that one request fetches.
const BATCH: u32 = 5000;

/// The order of the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    Name,
    Newest,
    Oldest,
    Largest,
    Smallest,
}

impl Order {
    /// Each order with its value in a URL and its label.
    pub const ALL: [(Order, &str, &str); 5] = [
        (Order::Name, "", "By name"),
        (Order::Newest, "newest", "Newest first"),
        (Order::Oldest, "oldest", "Oldest first"),
        (Order::Largest, "largest", "Largest first"),
        (Order::Smallest, "smallest", "Smallest first"),
    ];

    pub fn parse(text: &str) -> Result<Order> {
        let found = Order::ALL.iter().find(|(_, value, _)| *value == text);
        found
            .map(|(order, ..)| *order)
            .ok_or_else(|| Failure::invalid("sort is newest, oldest, largest or smallest"))
    }

    /// Returns a number that is higher for the entries that come first.
    fn rank(self, node: &Node) -> i128 {
        match self {
            Order::Name => is_folder(node).into(),
            Order::Newest => node.mtime_ms.into(),
            Order::Oldest => -i128::from(node.mtime_ms),
            Order::Largest => node.size.into(),
            Order::Smallest => -i128::from(node.size),
        }
    }
}

/// What to look for.
pub(super) struct Search<'s> {
    pub matches: &'s (dyn Fn(&Pair) -> bool + Sync),
    pub order: Order,
    pub in_subfolders: bool,
    pub max_rows: usize,
}

/// The result of a search.
#[derive(Default)]
pub(super) struct Found {
    /// The first matches in the chosen order, each with its folder.
    pub rows: Vec<(PageLocation, Pair)>,
    matched: u64,
    read: u64,
    is_cut: bool,
}

impl Found {
    /// Returns the sentences that tell the user what the rows leave out. They are empty if the rows are complete.
    pub fn remark(&self) -> String {
        let mut remark = String::new();
        if self.is_cut {
            let read = number(self.read);
            let most = number(MAX_ENTRIES);
            remark += &format!(
                "Only {read} items were looked at, because the limit is {most} items or {} seconds. ",
                MAX_TIME.as_secs()
            );
        }
        if self.matched > self.rows.len() as u64 {
            remark += &format!(
                "These are the first {} of {}. Type a part of the name to find others.",
                self.rows.len(),
                number(self.matched)
            );
        }
        remark
    }
}

/// Returns whether `pair` was a folder at the chosen moment, and whether it is one now.
pub(super) fn folder_sides(pair: &Pair) -> [bool; 2] {
    [pair.then(), pair.now()].map(|node| node.is_some_and(is_folder))
}

/// Lists `folder` at its moment and in the present, as far as [`folder_sides`] has found it there.
pub(super) fn listing(
    client: &Client,
    folder: &PageLocation,
    [existed, exists]: [bool; 2],
    after: &str,
    batch: u32,
) -> Listing {
    let sides = [
        existed.then(|| folder.side(client)),
        exists.then(|| folder.present().side(client)),
    ];
    Listing::new(sides, after, batch)
}

impl Search<'_> {
    /// Searches the folder `top`, whose entries are `pair`. The nearest subfolders are read first.
    pub async fn run(&self, client: &Client, top: &PageLocation, pair: &Pair) -> Result<Found> {
        let deadline = Instant::now() + MAX_TIME;
        let mut found = Found::default();
        let mut folders = VecDeque::from([(top.clone(), folder_sides(pair))]);
        while !found.is_cut
            && let Some((folder, sides)) = folders.pop_front()
        {
            let mut listing = listing(client, &folder, sides, "", BATCH);
            while !found.is_cut {
                // A folder can make its readers wait for a mount that is cut off.
                let next = tokio::time::timeout_at(deadline.into(), listing.next(Some(deadline))).await;
                match next.unwrap_or(Ok(Next::Late(String::new()))) {
                    Ok(Next::Pair(pair)) if found.read < MAX_ENTRIES => {
                        let sides = folder_sides(&pair);
                        if self.in_subfolders && sides.contains(&true) {
                            folders.push_back((folder.child(&pair.node().name), sides));
                        }
                        self.add(&mut found, &folder, *pair);
                    }
                    Ok(Next::Pair(_) | Next::Late(_)) => found.is_cut = true,
                    Ok(Next::End) => break,
                    // The subfolder was deleted meanwhile, or the user may not look into it.
                    Err(Error::NotFound(_) | Error::Denied(_)) if folder.path != top.path => break,
                    Err(error) => return Err(error.into()),
                }
            }
            found.is_cut |= !folders.is_empty() && Instant::now() >= deadline;
        }
        self.keep_best(&mut found);
        Ok(found)
    }

    fn add(&self, found: &mut Found, folder: &PageLocation, pair: Pair) {
        found.read += 1;
        if (self.matches)(&pair) {
            found.matched += 1;
            found.rows.push((folder.clone(), pair));
        }
        if found.rows.len() >= 4 * self.max_rows {
            self.keep_best(found);
        }
    }

    fn keep_best(&self, found: &mut Found) {
        found.rows.sort_by_cached_key(|(_, pair)| {
            (
                Reverse(self.order.rank(pair.node())),
                pair.node().name.to_lowercase(),
            )
        });
        found.rows.truncate(self.max_rows);
    }
}
