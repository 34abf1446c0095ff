"""Markup that the console must show as text."""

HOSTILE = ("\"><img src=x onerror='alert(1)'>", "javascript:alert(1)", "<svg onload='alert(1)'>", "${alert(1)}")
