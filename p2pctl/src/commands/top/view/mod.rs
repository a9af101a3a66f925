//! The user's choices, changed by keys. Does no I/O.

use super::{
    model::{EventKind, Model},
    rows::{self, SortBy},
};
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// The longest filter, in bytes.
const FILTER_MAX: usize = 64;

/// One of the three lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Pane {
    #[default]
    Services,
    Nodes,
    Events,
}

impl Pane {
    pub(super) const ALL: [Self; 3] = [Self::Services, Self::Nodes, Self::Events];

    fn next(self) -> Self {
        Self::ALL[(self as usize + 1) % Self::ALL.len()]
    }

    fn previous(self) -> Self {
        Self::ALL[(self as usize + Self::ALL.len() - 1) % Self::ALL.len()]
    }
}

/// The selected row of a list. The selection follows its row when other rows come and go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// What identifies the selected row; see [`View::keys`].
    key: Option<String>,
    /// The index of the selected row.
    index: usize,
    /// The first visible row.
    pub(super) top: usize,
}

impl Cursor {
    fn move_to(&mut self, index: usize, keys: &[String]) {
        self.index = index.min(keys.len().saturating_sub(1));
        self.key = keys.get(self.index).cloned();
    }

    /// Scrolls to the selected row in a window of `height` rows, and returns its index in `keys`.
    pub(super) fn scroll_to_selection(&mut self, keys: &[String], height: usize) -> usize {
        // At the top the selection stays at the top, whichever row comes first.
        if self.index > 0
            && let Some(index) = self.key.as_ref().and_then(|key| keys.iter().position(|other| other == key))
        {
            self.index = index;
        }
        self.index = self.index.min(keys.len().saturating_sub(1));
        // The window scrolls as little as it must to show the selected row, and not beyond the end of the list.
        let top_at_end = keys.len().saturating_sub(height);
        let lowest_top = self.index.saturating_sub(height.saturating_sub(1));
        self.top = self.top.clamp(lowest_top, self.index.max(lowest_top)).min(top_at_end.max(lowest_top));
        self.index
    }
}

/// The item in the detail view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Detail {
    Node(String),
    Service(String),
}

/// The user's choices.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) pane: Pane,
    cursors: [Cursor; 3],
    pub(super) sort: SortBy,
    pub(super) reversed: bool,
    pub(super) filter: String,
    /// Whether keys edit the filter.
    pub(super) is_typing: bool,
    pub(super) detail: Option<Detail>,
    /// The height of the pane in rows when it was last drawn, for PgUp and PgDn.
    pub(super) page: usize,
}

/// Whether to continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flow {
    Continue,
    Quit,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "keyboards have more keys than the view handles")]
impl View {
    pub(super) fn new(sort: SortBy, filter: &str) -> Self {
        Self {
            pane: Pane::Services,
            cursors: Default::default(),
            sort,
            reversed: false,
            filter: filter.to_owned(),
            is_typing: false,
            detail: None,
            page: 1,
        }
    }

    pub(super) fn cursor(&mut self, pane: Pane) -> &mut Cursor {
        &mut self.cursors[pane as usize]
    }

    /// Handles a key.
    pub(super) fn press(&mut self, key: KeyEvent, model: &Model) -> Flow {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return if key.code == KeyCode::Char('c') { Flow::Quit } else { Flow::Continue };
        }
        if self.is_typing {
            self.type_filter(key.code);
            return Flow::Continue;
        }
        match key.code {
            KeyCode::Char('q') => return Flow::Quit,
            KeyCode::Esc | KeyCode::Backspace if self.detail.is_some() => self.detail = None,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Char('/') => {
                self.is_typing = true;
                self.detail = None;
            }
            KeyCode::Char('s') => self.sort = self.sort.next(),
            KeyCode::Char('S') => self.sort = self.sort.previous(),
            KeyCode::Char('r') => self.reversed = !self.reversed,
            KeyCode::Tab => self.focus(self.pane.next()),
            KeyCode::BackTab => self.focus(self.pane.previous()),
            KeyCode::Enter => self.detail = self.selected_item(model),
            other => self.move_selection(other, model),
        }
        Flow::Continue
    }

    /// Moves the focus to `pane`, and closes the detail view.
    fn focus(&mut self, pane: Pane) {
        self.pane = pane;
        self.detail = None;
    }

    fn type_filter(&mut self, key: KeyCode) {
        match key {
            KeyCode::Enter => self.is_typing = false,
            KeyCode::Esc => {
                self.filter.clear();
                self.is_typing = false;
            }
            KeyCode::Backspace => {
                self.filter.pop();
            }
            KeyCode::Char(c) if self.filter.len() < FILTER_MAX => self.filter.push(c),
            _ => {}
        }
    }

    fn move_selection(&mut self, key: KeyCode, model: &Model) {
        let keys = self.keys(self.pane, model);
        let page = self.page.max(1);
        let cursor = &mut self.cursors[self.pane as usize];
        let index = cursor.scroll_to_selection(&keys, page);
        let target = match key {
            KeyCode::Up | KeyCode::Char('k') => index.saturating_sub(1),
            KeyCode::Down | KeyCode::Char('j') => index + 1,
            KeyCode::PageUp => index.saturating_sub(page),
            KeyCode::PageDown => index + page,
            KeyCode::Home | KeyCode::Char('g') => 0,
            KeyCode::End | KeyCode::Char('G') => usize::MAX,
            _ => return,
        };
        cursor.move_to(target, &keys);
        // In the detail view, the same keys lead to the neighbouring rows.
        if self.detail.is_some() {
            self.detail = self.selected_item(model);
        }
    }

    /// The keys that identify the rows of a pane, in order.
    pub(super) fn keys(&self, pane: Pane, model: &Model) -> Vec<String> {
        match pane {
            Pane::Nodes => {
                let nodes = rows::nodes(model, self.sort, self.reversed, &self.filter);
                nodes.into_iter().map(|node| node.node_id.clone()).collect()
            }
            Pane::Services => {
                let services = rows::services(model, &self.filter).into_iter();
                services.map(|service| service.name.clone()).collect()
            }
            Pane::Events => {
                let events = rows::events(model, &self.filter).into_iter();
                events.map(|event| event.number.to_string()).collect()
            }
        }
    }

    /// The item that the selected row is about.
    fn selected_item(&mut self, model: &Model) -> Option<Detail> {
        let keys = self.keys(self.pane, model);
        let page = self.page.max(1);
        let index = self.cursor(self.pane).scroll_to_selection(&keys, page);
        match self.pane {
            Pane::Nodes => keys.into_iter().nth(index).map(Detail::Node),
            Pane::Services => keys.into_iter().nth(index).map(Detail::Service),
            Pane::Events => match &rows::events(model, &self.filter).get(index)?.kind {
                EventKind::Observed(event) => Some(Detail::Node(event.node_id().to_owned())),
                EventKind::Missed(_) => None,
            },
        }
    }
}

#[cfg(test)]
mod tests;
