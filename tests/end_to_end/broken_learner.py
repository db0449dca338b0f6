"""A2C with an update that fails the 20th time."""

from zpala import A2C, Rollout, Statistics

FAILS_AT = 20


class BrokenLearner(A2C):
    calls = 0

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        self.calls += 1
        if self.calls == FAILS_AT:
            raise ArithmeticError("the learner lost its way")
        return super().update(rollout, learning_rate, progress)
