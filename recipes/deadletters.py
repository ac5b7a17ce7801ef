"""A released import path of :mod:`recipes.groupsubscriber.deadletters`."""

from recipes.groupsubscriber.deadletters import LETTER_BYTES_MAX as LETTER_BYTES_MAX
from recipes.groupsubscriber.deadletters import REASON_CHARACTERS_MAX as REASON_CHARACTERS_MAX
from recipes.groupsubscriber.deadletters import DeadLetter as DeadLetter
from recipes.groupsubscriber.deadletters import DeadLetters as DeadLetters
