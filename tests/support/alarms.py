"""Reduces the result of a check to the text that `meshctl status` would show."""


def text_of(alarm):
    return "" if alarm is None else alarm.text


def texts_of(alarms):
    return [alarm.text for alarm in alarms]
