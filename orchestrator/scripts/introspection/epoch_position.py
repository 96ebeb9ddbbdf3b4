"""The way of a new rank's script, which runs from the top, to the epoch and the batch at which its peers are.

With `model.epochs`, or under a framework, it starts in the right epoch. Otherwise the earlier passes over the loader
are empty, so that the script's own counters catch up.
"""

from __future__ import annotations

import dis
import sys
from inspect import CO_GENERATOR
from types import FrameType

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.introspection.loop_numbering import Numbering
from ripieno.orchestrator.scripts.loading.batch_dealing import Dealer
from ripieno.orchestrator.scripts.ranks.rank_state import RankState
from ripieno.orchestrator.scripts.script_lines import list_script_frames


class EpochPosition:
    """The script's thread owns all fields.

    Attributes:
        resumes_pass: The next pass over a shared loader continues that of a new rank's peers.
        knows_step: The script has asked for the step's number, so a new rank may start its loop there.
    """

    def __init__(self, state: RankState) -> None:
        self.resumes_pass = state.is_joining
        self.knows_step = False
        self.numbering = Numbering()
        self._state = state
        self._empty_passes = 0
        self._has_jumped = False  # the script's own count of epochs is behind its peers'

    def note_step_reading(self) -> None:
        self.knows_step = True

    def leave_to_framework(self) -> None:
        """Rely on a framework, which restores its own counters."""
        self.knows_step = True
        self.numbering.finish()

    def follow_enumeration(self, modules: list[str]) -> None:
        """Let `enumerate` jump in these modules, until the first step has ended."""
        self.numbering = Numbering(modules)

    def end_step(self) -> None:
        self.numbering.finish()
        self.resumes_pass = False

    def resume_again(self) -> None:
        """Undo `reach_peers`, for a pass that the script has dropped unused."""
        self.resumes_pass = True

    def choose_sampler_epoch(self, dealer: Dealer, own: int) -> int:
        """Return the sampler's epoch for a new pass, given the one that the script has set."""
        if self._has_jumped and own <= dealer.sampler_epoch:
            own = dealer.sampler_epoch + (dealer.renewal_stride or 0)
        if isinstance(sys.exception(), StopIteration):
            dealer.renewal_stride = own - dealer.sampler_epoch
        return own

    def reach_peers(self, dealer: Dealer, sampler_epoch: int, *, knows_epoch: bool) -> bool:
        """Return whether the pass that a new rank begins is the one that its peers are in. Raises LoopError."""
        if not knows_epoch and self._state.is_joining:
            self._has_jumped = dealer.renewal_stride is not None  # an empty pass would end such a script
            if not self._has_jumped and self._is_earlier(dealer, sampler_epoch):
                self._pass_over(dealer)
                return False
        self.resumes_pass = False
        return True

    def _is_earlier(self, dealer: Dealer, sampler_epoch: int) -> bool:
        if dealer.sampler_epoch:
            return sampler_epoch < dealer.sampler_epoch
        return self._empty_passes + 1 < dealer.passes

    def _pass_over(self, dealer: Dealer) -> None:
        if self._state.rank == 0 and not self._counts_steps():  # the epochs' ends would overwrite their checkpoints
            raise LoopError(
                "the new rank 0 cannot skip to the current epoch. Replace range by `model.epochs`, or loop "
                "`while model.step < total`."
            )
        self.numbering.skip(0 if self._empty_passes else dealer.earlier)
        self._empty_passes += 1

    def _counts_steps(self) -> bool:
        """Return whether the script has no loop over epochs: it goes by `model.step`, or cycles in a generator."""
        frames = list(list_script_frames())
        callers = [frame for frame in frames if not frame.f_code.co_flags & CO_GENERATOR]
        if not (self.knows_step or callers != frames):
            return False
        is_for_loop = any(loop.start == frame.f_lasti for frame in callers[:1] for loop in _list_for_loops(frame))
        return not is_for_loop or sum(len(_list_for_loops(frame)) for frame in callers) == 1


def _list_for_loops(frame: FrameType) -> list[range]:
    """Return the offsets of the `for` statements that a frame is executing."""
    heads = (head for head in dis.get_instructions(frame.f_code) if head.opname == "FOR_ITER")
    return [range(head.offset, head.argval) for head in heads if head.offset <= frame.f_lasti < head.argval]
