"""The core of a recurrent network: an LSTM between the trunk and the heads."""

import torch
from torch import Tensor, nn

# Sequences are padded only if the padded batch has at most this multiple of the T * N steps.
PADDING_FACTOR_MAX = 4


class LSTM(nn.Module):
    """An LSTM (Hochreiter & Schmidhuber 1997) whose state is reset where an episode begins.

    The state is the hidden vector followed by the cell vector. Initial weights are orthogonal.
    Initial biases are 0, but 1 for the forget gate (Jozefowicz et al. 2015, section 3.2).
    """

    def __init__(self, inputs: int, size: int) -> None:
        super().__init__()
        self.size = size
        self.state_size = 2 * size
        self.cell = nn.LSTMCell(inputs, size, dtype=torch.float32)

    def step(self, x: Tensor, fresh: Tensor, state: Tensor) -> Tensor:
        """Returns the next state f32[N, 2 * size]. Where an episode begins (``fresh``), the old state counts as 0."""
        hidden, cell = torch.where(fresh.unsqueeze(-1), 0.0, state).chunk(2, dim=-1)
        return torch.cat(self.cell(x, (hidden, cell)), dim=-1)

    def forward(self, x: Tensor, begins: Tensor, states: Tensor) -> Tensor:
        """Returns the outputs f32[T, N, size] for ``x`` f32[T, N, inputs].

        A sequence begins in row 0 and where ``begins`` bool[T, N] is true, with its state from
        ``states`` f32[T, N, 2 * size]. The sequences are padded to the longest, for PyTorch's
        kernel. If the padding would add too many steps, the outputs are computed step by step
        instead. On CUDA they always are, because cuDNN's kernel uses TF32, and the outputs in
        learning would differ from those in acting.
        """
        if x.is_cuda:
            return self._step_by_step(x, begins, states)
        steps, envs, _ = x.shape
        begins_by_column = begins.t().clone()
        begins_by_column[:, 0] = True
        # Find the sequence of each step and its position in it, column after column.
        sequence = begins_by_column.flatten().cumsum(0) - 1
        starts = begins_by_column.flatten().nonzero().squeeze(-1)
        position = torch.arange(steps * envs, device=x.device) - starts[sequence]
        longest = int(position.max()) + 1
        count = len(starts)
        if longest * count > PADDING_FACTOR_MAX * steps * envs:
            return self._step_by_step(x, begins, states)
        padded = x.new_zeros((longest, count, x.shape[-1]))
        padded[position, sequence] = x.transpose(0, 1).flatten(0, 1)
        initial_states = states[starts % steps, starts // steps]
        hidden, cell = initial_states.unsqueeze(0).chunk(2, dim=-1)
        weights = [self.cell.weight_ih, self.cell.weight_hh, self.cell.bias_ih, self.cell.bias_hh]
        outputs, _, _ = torch.lstm(
            padded,
            (hidden.contiguous(), cell.contiguous()),
            weights,
            True,  # has_biases
            1,  # num_layers
            0.0,  # dropout
            True,  # train
            False,  # bidirectional
            False,  # batch_first
        )
        return outputs[position, sequence].view(envs, steps, self.size).transpose(0, 1)

    def _step_by_step(self, x: Tensor, begins: Tensor, states: Tensor) -> Tensor:
        outputs = []
        state = states[0]
        rows = zip(x.unbind(0), begins.unbind(0), states.unbind(0), strict=True)
        for x_t, begins_t, states_t in rows:
            hidden, cell = torch.where(begins_t.unsqueeze(-1), states_t, state).chunk(2, dim=-1)
            state = torch.cat(self.cell(x_t, (hidden, cell)), dim=-1)
            outputs.append(state[:, : self.size])
        return torch.stack(outputs)

    @torch.no_grad()
    def initialise(self, generator: torch.Generator) -> None:
        for weight in (self.cell.weight_ih, self.cell.weight_hh):
            for gate in weight.chunk(4):
                nn.init.orthogonal_(gate, generator=generator)
        nn.init.zeros_(self.cell.bias_ih)
        nn.init.zeros_(self.cell.bias_hh)
        # PyTorch orders the gates as input, forget, cell, output.
        self.cell.bias_ih[self.size : 2 * self.size] = 1.0
