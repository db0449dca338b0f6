"""The core of a recurrent network: an LSTM between trunk and heads. Its state is reset where an episode begins."""

from __future__ import annotations

import torch
from torch import Tensor, nn

FILLING = 4  # padded sequences have at most so many times the T * N cells


class LSTM(nn.Module):
    """LSTM of Hochreiter & Schmidhuber 1997, with a forget gate. Weights are orthogonal; biases are 0, but 1 for the forget gate
    (Jozefowicz et al. 2015, section 3.2).

    Args:
        inputs: width of the input.
        size: units; its state is the hidden and the cell vector, one after the other.
    """

    def __init__(self, inputs: int, size: int) -> None:
        super().__init__()
        self.size = size
        self.state_size = 2 * size
        self.cell = nn.LSTMCell(inputs, size, dtype=torch.float32)

    def step(self, x: Tensor, fresh: Tensor, state: Tensor) -> Tensor:
        """One step of N environments.

        Args:
            x: f32[N, inputs].
            fresh: bool[N], an episode begins: the state before it counts as 0.
            state: f32[N, 2 * size].
        Returns:
            the state after it, f32[N, 2 * size]; its first half is the output.
        """
        hidden, cell = torch.where(fresh.unsqueeze(-1), 0.0, state).chunk(2, dim=-1)
        return torch.cat(self.cell(x, (hidden, cell)), dim=-1)

    def forward(self, x: Tensor, begins: Tensor, states: Tensor) -> Tensor:
        """``step`` for T observations of N environments one after the other, by torch's kernel for whole sequences.

        Every part of an episode in a column is a sequence, padded to the longest. If that gives many more than T * N steps, ``step`` is
        called T times instead. On CUDA this is always so, because cuDNN's kernel uses TF32, and the outputs in learning would differ from
        those in acting.

        Args:
            x: f32[T, N, inputs].
            begins: bool[T, N], a sequence begins here, with its state from ``states``. One always begins in row 0.
            states: f32[T, N, 2 * size], the state before each step. It is only read where a sequence begins.
        Returns:
            f32[T, N, size].
        """
        if x.is_cuda:
            return self._step_by_step(x, begins, states)
        steps, envs, _ = x.shape
        begins_by_column = begins.t().clone()
        begins_by_column[:, 0] = True
        sequence = begins_by_column.flatten().cumsum(0) - 1  # of each cell, column after column
        starts = begins_by_column.flatten().nonzero().squeeze(-1)
        position = torch.arange(steps * envs, device=x.device) - starts[sequence]
        longest, count = int(position.max()) + 1, len(starts)
        if longest * count > FILLING * steps * envs:
            return self._step_by_step(x, begins, states)
        side_by_side = x.new_zeros((longest, count, x.shape[-1]))
        side_by_side[position, sequence] = x.transpose(0, 1).flatten(0, 1)
        before = states[starts % steps, starts // steps]
        hidden, cell = before.unsqueeze(0).chunk(2, dim=-1)
        weights = [self.cell.weight_ih, self.cell.weight_hh, self.cell.bias_ih, self.cell.bias_hh]
        outputs, _, _ = torch.lstm(
            side_by_side,
            (hidden.contiguous(), cell.contiguous()),
            weights,
            True,
            1,
            0.0,
            True,
            False,
            False,
        )
        return outputs[position, sequence].view(envs, steps, self.size).transpose(0, 1)

    def _step_by_step(self, x: Tensor, begins: Tensor, states: Tensor) -> Tensor:
        outputs = []
        state = states[0]
        for x_t, begins_t, given in zip(
            x.unbind(0), begins.unbind(0), states.unbind(0), strict=True
        ):
            hidden, cell = torch.where(begins_t.unsqueeze(-1), given, state).chunk(2, dim=-1)
            state = torch.cat(self.cell(x_t, (hidden, cell)), dim=-1)
            outputs.append(state[:, : self.size])
        return torch.stack(outputs)

    @torch.no_grad()
    def initialise(self, generator: torch.Generator) -> None:
        """Sets its weights, gate by gate."""
        for weight in (self.cell.weight_ih, self.cell.weight_hh):
            for gate in weight.chunk(4):
                nn.init.orthogonal_(gate, generator=generator)
        nn.init.zeros_(self.cell.bias_ih)
        nn.init.zeros_(self.cell.bias_hh)
        # torch's order of gates: input, forget, cell, output
        self.cell.bias_ih[self.size : 2 * self.size] = 1.0
