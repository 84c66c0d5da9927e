add_library(tersum_transport_support STATIC faulty_transport.cpp support.cpp)
target_link_libraries(tersum_transport_support PUBLIC tersum_transport PRIVATE tersum_options GTest::gtest)
target_include_directories(tersum_transport_support PUBLIC ${PROJECT_SOURCE_DIR}/tests)

# One program, and one more for each *_test.cpp that has labels, a timeout or a number of processes of its own.
set(large_message_test_LABELS no_sanitizers long)
set(large_message_test_TIMEOUT 600)
set(peer_death_test_LABELS multiprocess)
# Alone: it counts the turns of an idle transport.
set(peer_death_test_PROCESSES 1000)
# Alone: it counts wake-ups.
set(ending_test_PROCESSES 1000)
set(control_death_test_LABELS multiprocess)

file(GLOB_RECURSE tests CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*_test.cpp)
set(together)
foreach(test IN LISTS tests)
  get_filename_component(stem ${test} NAME_WE)
  if(NOT DEFINED ${stem}_LABELS AND NOT DEFINED ${stem}_PROCESSES)
    list(APPEND together ${test})
    continue()
  endif()
  set(processes 1)
  if(DEFINED ${stem}_PROCESSES)
    set(processes ${${stem}_PROCESSES})
  endif()
  set(timeout 300)
  if(DEFINED ${stem}_TIMEOUT)
    set(timeout ${${stem}_TIMEOUT})
  endif()
  tersum_test(transport_${stem} SOURCES ${test} LIBS tersum_transport_support
    LABELS cpu ${${stem}_LABELS} PROCESSES ${processes} TIMEOUT ${timeout})
endforeach()
tersum_test(transport_test SOURCES ${together} LIBS tersum_transport_support TIMEOUT 300 TOGETHER EVERYDAY WITH_LONG)
