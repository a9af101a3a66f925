//! Two programs, two pumps and the calls between them, in an order that a seed draws.

use super::*;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::collections::VecDeque;

/// The bytes that a socket takes before its program reads, and the messages that a call has in flight.
const CAPACITY: usize = 6;

#[derive(Debug)]
enum Message {
    Data(Bytes),
    Signal(Signal),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ObservedEnd {
    End,
    Reset,
}

/// A program with its socket, which reports a reset once, as Linux does.
#[derive(Debug, Default)]
struct Program {
    output: Vec<u8>,
    written: usize,
    /// How much of that the pump has read.
    taken: usize,
    has_half_closed: bool,
    has_crashed: bool,
    has_unreported_error: bool,
    /// What `tcp::Socket` remembers, and a new call does not.
    has_lost_error: bool,
    unread: VecDeque<u8>,
    received: Vec<u8>,
    has_fin: bool,
    is_stalled: bool,
    observed_end: Option<ObservedEnd>,
}

impl Program {
    fn step(&mut self, rng: &mut SmallRng) {
        if self.has_crashed {
            return;
        }
        if rng.random() {
            self.has_half_closed = self.written == self.output.len();
            self.written = (self.written + rng.random_range(0..5)).min(self.output.len());
        } else if !self.is_stalled {
            self.received.extend(self.unread.drain(..rng.random_range(0..=self.unread.len())));
            if self.unread.is_empty() && self.has_fin {
                self.observed_end.get_or_insert(ObservedEnd::End);
            }
        }
    }
}

#[derive(Debug)]
struct End {
    pump: Pump,
    program: Program,
    /// On their way to this end.
    inbox: VecDeque<Message>,
}

impl End {
    fn send(&mut self, rng: &mut SmallRng) -> Option<Message> {
        let Self { pump, program, .. } = self;
        let signal = match pump.outbound() {
            Outbound::Wait => return None,
            Outbound::Send(signal) => signal,
            Outbound::Read if program.taken < program.written => {
                let data =
                    &program.output[program.taken..rng.random_range(program.taken + 1..=program.written)];
                program.taken += data.len();
                pump.sent_data(data.len());
                return Some(Message::Data(Bytes::copy_from_slice(data)));
            }
            Outbound::Read if program.has_half_closed => Signal::End,
            Outbound::Read if std::mem::take(&mut program.has_unreported_error) || program.has_lost_error => {
                pump.fail(SocketFailure::Read);
                return None;
            }
            // The trap: once its error is consumed, a reset socket reads as if it had ended.
            Outbound::Read if program.has_crashed => Signal::End,
            Outbound::Read => return None,
        };
        pump.sent(signal);
        let ends_request = pump.side == Side::Caller && matches!(signal, Signal::Close(_));
        Some(Message::Signal(if ends_request { Signal::Close(Ending::Clean) } else { signal }))
    }

    fn receive(&mut self) {
        match self.pump.is_receiving().then(|| self.inbox.pop_front()).flatten() {
            Some(Message::Data(data)) => self.pump.receive_data(data),
            Some(Message::Signal(signal)) => self.pump.receive(signal),
            None => {}
        }
    }

    fn write(&mut self, rng: &mut SmallRng) {
        let Self { pump, program, .. } = self;
        match pump.write() {
            Write::Data(_) if program.has_crashed => {
                program.has_lost_error |= std::mem::take(&mut program.has_unreported_error);
                pump.fail(SocketFailure::Write);
            }
            Write::Data(data) => {
                let length = rng.random_range(0..=data.len().min(CAPACITY - program.unread.len()));
                program.unread.extend(&data[..length]);
                pump.wrote(length);
            }
            Write::End => {
                program.has_fin = true;
                pump.wrote_end();
            }
            Write::Wait if program.has_unreported_error => pump.fail(SocketFailure::Reported),
            Write::Wait => {}
        }
    }

    fn resume(&mut self) {
        let is_cut = |message| matches!(message, Message::Signal(Signal::Close(Ending::Reset)));
        assert!(self.inbox.drain(..).all(is_cut), "something is still on its way");
        let tail = self.pump.take_tail();
        self.pump = Pump::resume(self.pump.side, Mode::Resume, self.pump.progress(), tail);
        self.program.has_lost_error = false;
    }
}

struct World {
    ends: [End; 2],
    rng: SmallRng,
    resumed: usize,
}

impl World {
    fn new(seed: u64, mode: Mode) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let ends = [Side::Caller, Side::Provider].map(|side| {
            let output = (0..rng.random_range(0..120)).map(|_| rng.random()).collect();
            let program = Program { output, ..Program::default() };
            End { pump: Pump::new(side, mode), program, inbox: VecDeque::new() }
        });
        Self { ends, rng, resumed: 0 }
    }

    fn endings(&self) -> [Option<Ending>; 2] {
        self.ends.each_ref().map(|end| end.pump.ending())
    }

    fn step(&mut self) {
        let Self { ends, rng, .. } = self;
        let at = rng.random_range(0..2);
        match rng.random_range(0..4) {
            0 => ends[at].program.step(rng),
            1 => ends[at].receive(),
            2 => ends[at].write(rng),
            _ if ends[1 - at].inbox.len() < CAPACITY => {
                let message = ends[at].send(rng);
                ends[1 - at].inbox.extend(message);
            }
            _ => {}
        }
        match self.endings() {
            [Some(Ending::Detached), Some(Ending::Detached)] => {
                assert!(self.ends[0].pump.progress().matches(self.ends[1].pump.progress()));
                self.ends.iter_mut().for_each(End::resume);
                self.resumed += 1;
            }
            // A caller that gives up cancels the call.
            [Some(Ending::Reset), None] => {
                self.ends[0].inbox.clear();
                self.ends[1].pump.break_off();
            }
            _ => {}
        }
    }

    /// A stall, or a restart. While a node leaves, a stalled end detaches by itself.
    fn disturb(&mut self) {
        let at = self.rng.random_range(0..2);
        match self.rng.random_range(0..60) {
            0 => self.ends[at].pump.detach(),
            1 => self.ends[at].program.is_stalled ^= true,
            _ => {}
        }
    }

    /// Cuts the call, with some of what is on its way, or crashes a program.
    fn harm(&mut self) {
        let Self { ends, rng, .. } = self;
        if rng.random() {
            let program = &mut ends[rng.random_range(0..2)].program;
            program.has_crashed = true;
            program.has_unreported_error = true;
        } else {
            for end in ends {
                end.pump.outbound.is_closed |= end.pump.side == Side::Caller;
                end.inbox.truncate(rng.random_range(0..=end.inbox.len()));
                end.inbox.push_back(Message::Signal(Signal::Close(Ending::Reset)));
            }
        }
    }

    /// Runs without disturbance until both ends are over, and the programs have read what is left.
    fn finish(&mut self) {
        self.ends.iter_mut().for_each(|end| end.program.is_stalled = false);
        for _ in 0..100_000 {
            if self.endings().iter().all(Option::is_some) {
                break;
            }
            self.step();
            // An end that sends no more learns of a cut from the call itself.
            if self.endings()[1] == Some(Ending::Reset) && self.ends[0].inbox.is_empty() {
                self.ends[0].pump.break_off();
            }
        }
        for End { pump, program, .. } in &mut self.ends {
            assert!(pump.ending().is_some(), "it hangs: {pump:?}");
            // A socket that was parked in vain is reset, too. One whose output is complete delivers it first.
            if program.has_fin {
                program.received.extend(program.unread.drain(..));
            }
            program.observed_end.get_or_insert(if program.has_fin {
                ObservedEnd::End
            } else {
                ObservedEnd::Reset
            });
            assert!(pump.ending() != Some(Ending::Clean) || program.has_fin);
        }
    }

    /// Each program has received all bytes and an end, or a prefix and a reset.
    fn check(&self, seed: u64) {
        for (end, other) in self.ends.iter().zip(self.ends.iter().rev()) {
            let Program { received, observed_end, has_crashed, .. } = &end.program;
            assert!(other.program.output.starts_with(received), "seed {seed}: a wrong byte");
            let is_whole = *received == other.program.output && other.program.has_half_closed;
            assert!(
                *has_crashed || is_whole || *observed_end == Some(ObservedEnd::Reset),
                "seed {seed}: a part as the whole"
            );
        }
    }
}

#[test]
fn stalls_half_closes_and_restarts_lose_no_byte() {
    let mut resumed = 0;
    for seed in 0..6000 {
        let mut world = World::new(seed, [Mode::Plain, Mode::Abort, Mode::Resume][seed as usize % 3]);
        for _ in 0..world.rng.random_range(0..2000) {
            world.disturb();
            world.step();
        }
        world.finish();
        world.check(seed);
        assert_eq!(world.endings(), [Some(Ending::Clean); 2], "seed {seed}");
        resumed += world.resumed;
    }
    assert!(resumed > 6000, "only {resumed} calls were resumed");
}

#[test]
fn after_a_cut_or_a_crash_a_program_has_all_bytes_or_a_prefix_and_a_reset() {
    let mut resets = 0;
    for seed in 0..30_000 {
        let mut world = World::new(seed, [Mode::Abort, Mode::Resume, Mode::Resume][seed as usize % 3]);
        let harm_at = world.rng.random_range(0..800);
        for step in 0..1200 {
            if step == harm_at {
                world.harm();
            }
            world.disturb();
            world.step();
        }
        world.finish();
        world.check(seed);
        resets += usize::from(world.endings().contains(&Some(Ending::Reset)));
    }
    assert!(resets > 15_000, "only {resets} connections were reset");
}

#[test]
fn two_stalled_programs_hold_up_no_restart_once_both_ends_detach() {
    for seed in 0..1000 {
        let mut world = World::new(seed, Mode::Resume);
        world.ends.iter_mut().for_each(|end| end.program.is_stalled = true);
        (0..world.rng.random_range(0..600)).for_each(|_| world.step());
        world.ends.iter_mut().for_each(|end| end.pump.detach());
        (0..2000).for_each(|_| world.step());
        assert!(world.resumed == 1 || world.endings() == [Some(Ending::Clean); 2], "seed {seed}");
    }
}

#[test]
fn an_end_that_breaks_the_rules_gets_a_reset() {
    let data = || Message::Data(Bytes::from_static(b"x"));
    let signal = Message::Signal;
    let cases = [
        (Mode::Abort, vec![signal(Signal::Marker)]),
        (Mode::Resume, vec![signal(Signal::Marker), data()]),
        (Mode::Resume, vec![signal(Signal::Marker), signal(Signal::End)]),
        (Mode::Resume, vec![signal(Signal::End), data()]),
        (Mode::Resume, vec![data(), signal(Signal::Close(Ending::Clean))]),
        (Mode::Resume, vec![signal(Signal::Close(Ending::Detached))]),
    ];
    for side in [Side::Caller, Side::Provider] {
        for (mode, messages) in &cases {
            let mut pump = Pump::new(side, *mode);
            for message in messages {
                match message {
                    Message::Data(data) => pump.receive_data(data.clone()),
                    Message::Signal(signal) => pump.receive(*signal),
                }
            }
            assert_eq!(pump.outbound(), Outbound::Send(Signal::Close(Ending::Reset)), "{messages:?}");
            assert_eq!(pump.write(), Write::Wait);
        }
    }
}
