//! The engine's output queues: effects to carry out and events to log.

use super::{Effect, Event};
use crate::queue::take_first;
use std::collections::VecDeque;

/// The maximum number of effects, and of events, that wait for the caller.
pub(super) const QUEUE_LIMIT: usize = 65_536;

#[derive(Debug, Default)]
pub(super) struct Output {
    effects: VecDeque<Effect>,
    events: VecDeque<Event>,
}

impl Output {
    pub(super) fn next_effect(&mut self) -> Option<Effect> {
        take_first(&mut self.effects)
    }

    pub(super) fn next_event(&mut self) -> Option<Event> {
        take_first(&mut self.events)
    }

    /// Queues an effect. If the queue is full, the effect is dropped, and [`Event::Overflow`] reports that.
    pub(super) fn push_effect(&mut self, effect: Effect) {
        if self.effects.len() < QUEUE_LIMIT {
            self.effects.push_back(effect);
        } else if self.events.back() != Some(&Event::Overflow) {
            self.push_event(Event::Overflow);
        }
    }

    /// Queues an event. If the queue is full, [`Event::Overflow`] replaces the last event.
    pub(super) fn push_event(&mut self, event: Event) {
        if self.events.len() < QUEUE_LIMIT {
            self.events.push_back(event);
        } else if let Some(last) = self.events.back_mut() {
            *last = Event::Overflow;
        }
    }
}
